package replication

import (
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/ring"
)

// After a partition moves, the previous owner retains its data until a majority of the new owners
// have streamed it again (rebalance_stream.go), because a late write may exist only here. It then
// deletes the partition at once or, if it has hints for it, a few objects at a time. It keeps the
// hinted objects, as any fallback replica does. Only the completion is reported, so after a crash
// the deletion simply starts again.

// leaving tracks the partitions that this node must delete after they have moved away.
type leaving struct {
	epoch    uint64                    // topology epoch for which the list was made
	parts    []ring.Partition          // deletion not yet started
	next     time.Duration             // when parts is examined next
	dropping map[ring.Partition]uint64 // started or finished, with the partition epoch
	doing    int                       // WorkLeave in progress
}

const (
	maxConcurrentDrops = 4
	leavePause         = 100 * time.Millisecond
	// leaveRetry is the delay after a storage error.
	leaveRetry = time.Second
)

// tickLeave starts deleting the partitions that a majority of their owners have streamed from this
// node.
func (c *Core) tickLeave() {
	l := &c.leaving
	if l.epoch != c.place.Epoch {
		c.beginLeaving()
	}
	if c.now.Since < l.next {
		return
	}
	l.next = never
	l.parts = slices.DeleteFunc(l.parts, func(part ring.Partition) bool {
		if l.doing == maxConcurrentDrops ||
			!c.place.Move(part).Relieved(c.pulledFromHere(part), c.isLost) {
			l.next = c.now.Since + leavePause
			return false
		}
		l.dropping[part] = c.place.Stamp(part)
		c.leavePage(part, nil)
		return true
	})
}

// beginLeaving lists the partitions that this node has left and not dropped yet.
func (c *Core) beginLeaving() {
	l := &c.leaving
	before := l.dropping
	l.epoch, l.parts, l.next = c.place.Epoch, nil, never
	l.dropping = make(map[ring.Partition]uint64)
	for part := range ring.Partition(ring.Partitions) {
		switch stamp := c.place.Stamp(part); {
		case !c.hasLeft(c.self, part):
		case before[part] == stamp:
			l.dropping[part] = stamp
		default:
			l.parts, l.next = append(l.parts, part), c.now.Since
		}
	}
}

// hasLeft reports whether a node has left a partition and may not have dropped it yet.
func (c *Core) hasLeft(id ring.NodeID, part ring.Partition) bool {
	move := c.place.Move(part)
	return move != nil && slices.Contains(move.Left, id)
}

func (c *Core) leavePage(part ring.Partition, lower []byte) {
	c.leaving.doing++
	c.do(&Work{Kind: WorkLeave, For: forLeaving, Part: part, Lower: lower, Durability: lsm.Sync})
}

// pageLeft continues once the deletion of a page is durable.
func (c *Core) pageLeft(w *Work) {
	if w.Result.Err == nil && !w.Result.Durable {
		return
	}
	l := &c.leaving
	l.doing--
	switch {
	case w.Stamp != c.place.Stamp(w.Part): // beginLeaving lists it again if necessary
	case w.Result.Err != nil:
		c.hasFailed(w.Part, c.self) // so that the removal of this node need not wait
		delete(l.dropping, w.Part)
		l.parts, l.next = append(l.parts, w.Part), c.now.Since+leaveRetry
		return
	case w.Result.More:
		c.leavePage(w.Part, w.After)
		return
	default:
		c.hasDropped(w.Part)
	}
	l.next = min(l.next, c.now.Since)
}
