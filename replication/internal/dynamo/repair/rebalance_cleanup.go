package repair

import (
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// New owners stream a partition during its move, and once more after it, because a late write may
// exist only on a previous owner; see rebalance_stream.go. The previous owner retains its data
// until a majority of the new owners have completed that second stream. It then
// deletes the partition at once or, if it has hints for it, a page of objects at a time. It keeps
// the objects that those hints name, because hinted handoff has yet to deliver them. Only the
// completion is reported, so after a crash the deletion simply starts again.

// Cleanup tracks the partitions that this node must delete after they have moved away.
type Cleanup struct {
	env     *env.Env
	reports Reports

	epoch    uint64                    // topology epoch at the last call of the method list
	parts    []ring.Partition          // deletion not yet started
	next     time.Duration             // when parts is examined next
	dropping map[ring.Partition]uint64 // started or finished, with the partition epoch
	running  int                       // pages that are being deleted
	// isSending means that this node is an outgoing owner of partitions that are still being
	// copied, so more deletions will follow soon. Deletions then start in rounds, only once per
	// dropInterval. Neighboring partitions share SSTables, and if they are deleted together,
	// compactions rewrite those SSTables only once.
	isSending bool
	nextRound time.Duration // earliest start of the next such round
}

const (
	maxConcurrentDrops = 64                    // they share one sync
	leavePause         = 20 * time.Millisecond // between checks of the waiting partitions
	dropInterval       = 5 * time.Second
	// leaveRetry is the delay after a storage error.
	leaveRetry = time.Second
)

// tick starts deleting the partitions that a majority of their owners have streamed from this
// node.
func (cl *Cleanup) tick() {
	if cl.epoch != cl.env.Place.Epoch {
		cl.list()
	}
	if cl.env.Now.Since < cl.next {
		return
	}
	if cl.isSending && cl.env.Now.Since < cl.nextRound {
		cl.next = cl.nextRound
		return
	}

	cl.next = env.Never
	cl.parts = slices.DeleteFunc(cl.parts, func(part ring.Partition) bool {
		if cl.running == maxConcurrentDrops || !cl.isStreamedByMajority(part) {
			cl.next = cl.env.Now.Since + leavePause
			return false
		}
		cl.dropping[part] = cl.env.Place.EpochOf(part)
		cl.deletePage(part, nil)
		return true
	})

	if cl.running == 0 {
		cl.nextRound = cl.env.Now.Since + dropInterval
	}
}

// isStreamedByMajority reports whether enough new owners have streamed a partition from this node.
func (cl *Cleanup) isStreamedByMajority(part ring.Partition) bool {
	return cl.env.Place.Move(part).Relieved(cl.reports.PulledFromHere(part), cl.env.IsLost)
}

// list lists the partitions that this node has left and not dropped yet.
func (cl *Cleanup) list() {
	before := cl.dropping
	cl.epoch = cl.env.Place.Epoch
	cl.parts = nil
	cl.next = env.Never
	cl.dropping = make(map[ring.Partition]uint64)
	wasSending := cl.isSending
	cl.isSending = false

	for part := range ring.Partition(ring.Partitions) {
		if o := cl.env.Place.Move(part); o != nil && o.Phase == ring.Copying {
			cl.isSending = cl.isSending ||
				(slices.Contains(o.From, cl.env.Self) && !slices.Contains(o.To, cl.env.Self))
		}
		switch epoch := cl.env.Place.EpochOf(part); {
		case !cl.env.HasLeft(cl.env.Self, part):
			// There is nothing to delete.
		case before[part] == epoch: // the deletion has started already
			cl.dropping[part] = epoch
		default:
			cl.parts = append(cl.parts, part)
			cl.next = cl.env.Now.Since
		}
	}

	if !wasSending {
		cl.nextRound = cl.env.Now.Since + dropInterval
	}
}

// deletePage starts to delete a partition from the key lower on, or from its start if that is nil.
func (cl *Cleanup) deletePage(part ring.Partition, lower []byte) {
	cl.running++
	epoch := cl.env.Place.EpochOf(part)
	cl.env.Do(replica.DropPartition(part, lower, func(next []byte, err error) {
		cl.pageDeleted(part, epoch, next, err)
	}))
}

// pageDeleted continues once the deletion of a page, which began in the given partition epoch, is
// durable or has failed.
func (cl *Cleanup) pageDeleted(part ring.Partition, epoch uint64, next []byte, err error) {
	cl.running--
	switch {
	case epoch != cl.env.Place.EpochOf(part):
		// The owners have changed again. If the partition must still be deleted, list finds it.
	case err != nil:
		cl.reports.NoteFailed(part, cl.env.Self) // so that the removal of this node need not wait
		delete(cl.dropping, part)
		cl.parts = append(cl.parts, part)
		cl.next = cl.env.Now.Since + leaveRetry
		return
	case next != nil:
		cl.deletePage(part, next)
		return
	default:
		cl.reports.NoteDropped(part)
	}
	cl.next = min(cl.next, cl.env.Now.Since)
}
