package env

import (
	"slices"
	"time"

	"kvd/replication/ring"
)

// A sloppy quorum, or the level ONE, can leave an acknowledged write on a single owner. The owners
// that have missed it are then a majority, and must not conclude that the key has no such value.

// backlogTime is how long missed writes are expected after a pause or a hint. They may still be in
// the queues of the peers, and repair.Verification notices only longer outages.
const backlogTime = 3 * time.Second

// NoteBacklog records evidence that missed writes are on their way to this node.
func (e *Env) NoteBacklog() { e.shared.backlogEnd.raise(e.Now.Since + backlogTime) }

// ExpectControlStep records when the next step of the control shard is due. The other shards can
// then recognize a pause of the process before that shard has run again.
func (e *Env) ExpectControlStep(due time.Duration) {
	if e.isControlOverdue() {
		e.NoteBacklog()
	}
	e.shared.controlDue.set(max(due, e.Now.Since))
}

func (e *Env) isControlOverdue() bool {
	due := e.shared.controlDue.get()
	return due > 0 && e.Now.Since-due >= SilentAfter
}

// MayHaveMissedWrites reports whether a reachable owner may have acknowledged writes to a partition
// that this node lacks. It needs a View, so the control shard must not call it.
func (e *Env) MayHaveMissedWrites(part ring.Partition) bool {
	// ExpectControlStep raises backlogEnd before it moves controlDue. Reading them in the opposite
	// order ensures that a pause shows in at least one of them.
	if e.isControlOverdue() || e.Now.Since < e.shared.backlogEnd.get() {
		return true
	}
	return slices.ContainsFunc(e.Place.Owners(part), func(id ring.NodeID) bool {
		l := e.Links[id]
		return l != nil && l.State.Unverified.Has(int(part)) && e.Reachable(id)
	})
}
