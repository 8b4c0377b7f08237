package replication

import (
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/ring"
)

// A node that a partition has left keeps what it had until most owners have taken it in once more
// (rebalance_stream.go): a late write may be nowhere else. Then it drops that at once, or a few
// objects at a time if it owes some to others, which it keeps: it stands in for them like any node.
// The deletions make the engine free the room. Only the last step is told, so after a crash all of
// it is simply done again.

// leaving is what this node has to drop.
type leaving struct {
	epoch    uint64                    // of the topology that the list was made for
	parts    []ring.Partition          // that may have to wait
	next     time.Duration             // when these are looked at
	dropping map[ring.Partition]uint64 // under way or over, by the stamp
	doing    int                       // under way
}

const (
	maxConcurrentDrops = 4 // partitions that are dropped at a time
	leavePause         = 100 * time.Millisecond
	// leaveRetry is the time between two tries when the store fails.
	leaveRetry = time.Second
)

// tickLeave begins to drop partitions that most owners have taken in.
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

// pageLeft goes on when a page is gone for good.
func (c *Core) pageLeft(w *Work) {
	if w.Result.Err == nil && !w.Result.Durable {
		return
	}
	l := &c.leaving
	l.doing--
	switch {
	case w.Stamp != c.place.Stamp(w.Part): // it is on the list again if it still is to be dropped
	case w.Result.Err != nil:
		c.hasFailed(w.Part, c.self) // if it is being removed, the steward does not wait for it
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
