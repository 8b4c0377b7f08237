package cluster

import (
	"context"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/linear/checkpoint"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

// ErrBackupTooLate means that the other members have taken their checkpoints for a backup without
// this node. Only a backup with a later moment can be complete.
var ErrBackupTooLate = checkpoint.ErrTooLate

// BackupCheckpoints provides the checkpoints for the backups of a cluster of several members.
// Checkpoints that members take independently may each hold a different part of a transaction.
// All members therefore take these checkpoints within one short pause of transactions. Package
// internal/linear/checkpoint has the protocol.
//
// A backup is identified by its moment, a time that all members are given. The checkpoints that
// were made in the same pause form a set, which has a number.
type BackupCheckpoints struct {
	cluster *Cluster
	service *checkpoint.Service
}

// BackupCheckpoints makes the node take part in the backups that any member begins. It keeps its
// checkpoints in dir, whose previous contents it deletes. It must be called once, on every member.
// The result is usable even if the deletion has failed.
func (c *Cluster) BackupCheckpoints(dir string) (*BackupCheckpoints, error) {
	s, err := checkpoint.New(c.options.Self, checkpointNode{c}, dir)
	c.checkpoints.service.Store(s)
	return &BackupCheckpoints{c, s}, err
}

// AreRequired reports whether the cluster has several members. If not, take an ordinary checkpoint.
func (b *BackupCheckpoints) AreRequired() bool { return len(b.cluster.placement().Members) > 1 }

// Use calls upload with this node's checkpoint for the backup at moment. Checkpoints belong
// together only if they have the same set. If upload fails and willRetry is set, a later call for
// the same moment gets the same checkpoint.
func (b *BackupCheckpoints) Use(ctx context.Context, moment time.Time, willRetry bool,
	upload func(dir string, set uint64) error) error {
	return b.service.Use(ctx, moment, willRetry, upload)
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
	n.c.core.Mutex.Lock()
	e := n.c.core.Env
	m := env.Message{Kind: env.MsgCheckpoint, Cluster: e.Mark, Epoch: e.Place.Epoch, Body: body}
	n.c.core.Mutex.Unlock()
	return n.c.options.Send(to, uint8(env.ClassRequest), m.AppendTo(nil))
}

func (n checkpointNode) PauseCommits(isPaused bool) { n.c.replica.PauseCommits(isPaused) }

func (n checkpointNode) Flush() error { return n.c.node.DB().Flush() }

func (n checkpointNode) Checkpoint(ctx context.Context, dir string, fixed func()) error {
	return n.c.node.DB().CheckpointContext(lsm.OnCheckpointFixed(ctx, fixed), dir)
}

// checkpointInbox passes the checkpoint messages of peers to the service, and drops them until
// Cluster.BackupCheckpoints has created one.
type checkpointInbox struct {
	service   atomic.Pointer[checkpoint.Service]
	malformed *atomic.Uint64
}

// handle performs an EffectCheckpoint.
func (in *checkpointInbox) handle(e *env.Effect) {
	if s := in.service.Load(); s != nil && s.Handle(e.To, e.Message) != nil {
		in.malformed.Add(1)
	}
}
