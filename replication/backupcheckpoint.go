package replication

import (
	"context"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/linear/checkpoint"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// ErrBackupTooLate means that the other members have taken their checkpoints for a backup without
// this node. Only a backup with a later moment can be complete.
var ErrBackupTooLate = checkpoint.ErrTooLate

// BackupCheckpoints provides the checkpoints for the backups of a cluster that uses transactions.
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
	c.checkpoints.Store(s)
	return &BackupCheckpoints{c, s}, err
}

// AreRequired reports whether the cluster has several members and this node knows that it has used
// transactions. If not, take an ordinary checkpoint and call [BackupCheckpoints.WereRequired].
func (b *BackupCheckpoints) AreRequired() bool {
	c := b.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.core.Env.Level() >= ring.Transactions && len(c.core.Env.Place.Members) > 1
}

// WereRequired reports whether an ordinary checkpoint that was taken before the call may contain
// part of a transaction. It asks the other members, and reports true if too few of them respond.
func (b *BackupCheckpoints) WereRequired(ctx context.Context) bool {
	return len(b.cluster.placement().Members) > 1 && b.service.MayHaveTransactions(ctx)
}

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

// Peers reports the voters, which are the members that decide changes of the topology, and the
// connected members that support transactions. It also reports whether something keeps the feature
// level from rising to that of transactions: a fixed member list, a node that runs on a restored
// copy, or a member with an older version.
func (n checkpointNode) Peers() checkpoint.Peers {
	n.c.mu.Lock()
	defer n.c.mu.Unlock()

	e := n.c.core.Env
	p := checkpoint.Peers{Supporting: []ring.NodeID{e.Self},
		IsLevelFixed: e.Topology == nil || e.IsRestored()}
	for _, v := range e.Known.Voters {
		p.Voters = append(p.Voters, v.Node)
	}

	for _, m := range e.Place.Members {
		switch l := e.Links[m.ID]; {
		case l == nil || !l.Up || m.ID == e.Self || m.State == ring.Lost:
			// Only the other members that are connected count.
		case e.PeerSupports(m.ID, ring.Transactions):
			p.Supporting = append(p.Supporting, m.ID)
		case !l.ReleaseStale && (l.Older || l.Level > 0):
			// The member has gossiped on this connection (ReleaseStale is false), and its version
			// is known: it runs version 0.1 (Older), or has reported its highest feature level. It
			// lacks transactions, so the feature level cannot rise to theirs.
			p.IsLevelFixed = true
		}
	}
	return p
}

// IsLevelRaised reports whether the feature level of transactions may be in effect. Besides the
// current topology it checks the one that this node has accepted as a voter, which may have been
// chosen without this node knowing it yet.
func (n checkpointNode) IsLevelRaised() (bool, error) {
	n.c.mu.Lock()
	level := n.c.core.Env.Level()
	disk := n.c.core.Env.Config.Disk
	n.c.mu.Unlock()
	if level >= ring.Transactions {
		return true, nil
	}
	votes, err := replica.LoadVotes(EngineStore{DB: n.c.node.db}, disk)
	if err != nil || len(votes.Value.Data) == 0 {
		return false, err
	}
	accepted, err := replica.DecodeTopology(votes.Value)
	return err == nil && accepted.Level >= ring.Transactions, err
}

func (n checkpointNode) Send(to ring.NodeID, body []byte) bool {
	n.c.mu.Lock()
	e := n.c.core.Env
	m := env.Message{Kind: env.MsgCheckpoint, Cluster: e.Mark, Epoch: e.Place.Epoch, Body: body}
	n.c.mu.Unlock()
	return n.c.options.Send(to, env.ClassRequest, m.AppendTo(nil))
}

func (n checkpointNode) PauseCommits(isPaused bool) { n.c.replica.PauseCommits(isPaused) }

func (n checkpointNode) Flush() error { return n.c.node.db.Flush() }

func (n checkpointNode) Checkpoint(ctx context.Context, dir string, fixed func()) error {
	return n.c.node.db.CheckpointContext(lsm.OnCheckpointFixed(ctx, fixed), dir)
}

// handleCheckpoint performs an EffectCheckpoint.
func (c *Cluster) handleCheckpoint(e *Effect) {
	if s := c.checkpoints.Load(); s != nil && s.Handle(e.To, e.Message) != nil {
		c.node.malformed.Add(1)
	}
}
