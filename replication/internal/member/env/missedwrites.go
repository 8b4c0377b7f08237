package env

import (
	"slices"
	"time"

	"kvd/replication/ring"
)

// This file estimates whether this node lacks acknowledged writes.
//
// A write without a causal context must replace all acknowledged values of its key. Its replicas
// therefore report the values that its coordinator lacked, and the write is complete if a majority
// has found none; see witness.go in package quorum. But a sloppy quorum, or the level ONE, can
// leave an acknowledged value on a single owner. The owners that have missed it are then a
// majority. An owner that may have missed writes therefore does not count toward that majority,
// which makes the coordinator wait for the other replicas that respond.

// backlogTime is how long missed writes are expected after this process was paused, or has received
// a write by hinted handoff. More of them may still be in the queues of the peers, and
// repair.Verification notices only longer outages.
const backlogTime = 3 * time.Second

// NoteBacklog records evidence that missed writes are on their way to this node.
func (e *Env) NoteBacklog() { e.shared.backlogEnd.raise(e.Now.Since + backlogTime) }

// ExpectControlStep records when the next step of the control shard, which runs the node's periodic
// work, is due. If that step is overdue, the process has been paused. The shards that serve
// requests can thus recognize a pause before the control shard has run again.
func (e *Env) ExpectControlStep(due time.Duration) {
	if e.isControlOverdue() {
		e.NoteBacklog()
	}
	e.shared.controlDue.set(max(due, e.Now.Since))
}

// isControlOverdue reports whether the control shard is late by SilentAfter or more. After that
// time, the peers may have replaced this node with fallback replicas.
func (e *Env) isControlOverdue() bool {
	due := e.shared.controlDue.get()
	return due > 0 && e.Now.Since-due >= SilentAfter
}

// MayHaveMissedWrites reports whether a reachable owner may have acknowledged writes to a partition
// that this node lacks. The control shard must not call it, because Link.State is set only in the
// copies of the links that the other shards get from a View.
func (e *Env) MayHaveMissedWrites(part ring.Partition) bool {
	// After a pause, ExpectControlStep first raises backlogEnd and then moves controlDue. This
	// function reads controlDue first, so if it finds the new controlDue, it also finds the new
	// backlogEnd.
	if e.isControlOverdue() || e.Now.Since < e.shared.backlogEnd.get() {
		return true
	}
	// A partition is unverified against an owner until anti-entropy has compared this node's
	// replica with that owner's, after an outage.
	return slices.ContainsFunc(e.Place.Owners(part), func(id ring.NodeID) bool {
		l := e.Links[id]
		return l != nil && l.State.Unverified.Has(int(part)) && e.Reachable(id)
	})
}
