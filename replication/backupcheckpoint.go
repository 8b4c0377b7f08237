package replication

import (
	"context"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/checkpoint"
	"kvd/replication/internal/env"
	"kvd/replication/ring"
)

// ErrBackupTooLate means that the other members have taken their checkpoints for a backup without
// this node. Only a backup with a later moment can be complete.
var ErrBackupTooLate = checkpoint.ErrTooLate

// BackupCheckpoints provides the checkpoints for the backups of a cluster that uses transactions.
// Checkpoints that members take independently may each hold a different part of a transaction.
// These are taken by all members within one short pause of transactions.
type BackupCheckpoints struct {
	cluster *Cluster
	service *checkpoint.Service
}

// BackupCheckpoints makes the node take part in the backups that any member begins. It keeps its
// checkpoints in dir, whose previous contents it deletes. It must be called once, on every member.
// The result is usable even if the deletion has failed.
func (c *Cluster) BackupCheckpoints(dir string) (*BackupCheckpoints, error) {
	s, err := checkpoint.New(c.options.Self, checkpointNode{c}, dir)
	c.checkpoints.Store(s)
	return &BackupCheckpoints{c, s}, err
}

// AreRequired reports whether the cluster has several members and has used transactions. If that is
// still false after an ordinary checkpoint has been taken, that checkpoint suffices.
func (b *BackupCheckpoints) AreRequired() bool {
	c := b.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.core.env.Level() >= ring.Transactions && len(c.core.env.Place.Members) > 1
}

// Use calls upload with this node's checkpoint for the backup at moment. Checkpoints belong
// together only if they have the same set. If upload fails, a later call for the same moment gets
// the same checkpoint.
func (b *BackupCheckpoints) Use(ctx context.Context, moment time.Time,
	upload func(dir string, set uint64) error) error {
	return b.service.Use(ctx, moment, upload)
}

// Close deletes the checkpoints that are not being uploaded.
func (b *BackupCheckpoints) Close() { b.service.Close() }

// checkpointNode implements checkpoint.Node.
type checkpointNode struct{ c *Cluster }

func (n checkpointNode) Topology() (epoch uint64, members []ring.NodeID) {
	place := n.c.placement()
	for _, m := range place.Members {
		if m.State != ring.Lost && m.State != ring.Joining {
			members = append(members, m.ID)
		}
	}
	return place.Epoch, members
}

func (n checkpointNode) Send(to ring.NodeID, body []byte) bool {
	m := env.Message{Kind: env.MsgCheckpoint, Cluster: n.mark(), Body: body}
	return n.c.options.Send(to, env.ClassRequest, m.AppendTo(nil))
}

func (n checkpointNode) PauseCommits(isPaused bool) { n.c.replica.PauseCommits(isPaused) }

func (n checkpointNode) Flush() error { return n.c.node.db.Flush() }

func (n checkpointNode) Checkpoint(ctx context.Context, dir string, fixed func()) error {
	return n.c.node.db.CheckpointContext(lsm.OnCheckpointFixed(ctx, fixed), dir)
}

func (n checkpointNode) mark() uint64 {
	n.c.mu.Lock()
	defer n.c.mu.Unlock()
	return n.c.core.env.Mark
}

// receive reports whether msg is a MsgCheckpoint, and if so handles it.
func (n checkpointNode) receive(from ring.NodeID, msg []byte) bool {
	if len(msg) == 0 || env.Kind(msg[0]) != env.MsgCheckpoint {
		return false
	}
	n.handle(from, msg)
	return true
}

// handle ignores a message from outside the cluster.
func (n checkpointNode) handle(from ring.NodeID, msg []byte) {
	s := n.c.checkpoints.Load()
	m, err := env.DecodeMessage(msg)
	if _, isMember := n.c.placement().Member(from); s == nil || !isMember {
		return
	}
	if err == nil && m.Cluster == n.mark() {
		err = s.Handle(from, m.Body)
	}
	if err != nil {
		n.c.node.malformed.Add(1)
	}
}
