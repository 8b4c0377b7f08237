package env

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// ReadHold defers the linearizable writes to some Merkle leaves that this node leads or
// coordinates. A snapshot of several partitions needs a moment in which none of its leaves changes;
// see package settled. A hold only delays requests before they begin, so safety does not depend on
// it.
type ReadHold struct {
	ID     uint64
	Leaves []uint32 // sorted; see HeldLeaf
	// Length is how long the hold lasts unless it is placed again, and how long it may defer a
	// write in any case.
	Length time.Duration

	until time.Duration
}

// HeldLeaf numbers the Merkle leaf of a key among those of all partitions.
func HeldLeaf(key []byte) uint32 {
	hash := ring.KeyHash(key)
	return uint32(ring.PartitionOfHash(hash))*ring.Leaves + uint32(ring.LeafOf(hash))
}

// readHolds is shared by all shards.
type readHolds struct {
	count atomic.Int32 // len(all)

	mu       sync.Mutex
	all      []*ReadHold
	deferred []deferredWrite
}

type deferredWrite struct {
	shard uint8
	wake  func()
}

// PlaceReadHold replaces the hold with the same ID. One without leaves only ends that.
func (e *Env) PlaceReadHold(h *ReadHold) {
	t := &e.shared.readHolds
	t.mu.Lock()
	defer t.mu.Unlock()
	t.all = slices.DeleteFunc(t.all, func(other *ReadHold) bool { return other.ID == h.ID })
	if len(h.Leaves) > 0 {
		h.until = e.Now.Since + h.Length
		t.all = append(t.all, h)
	} else {
		for _, w := range t.deferred { // each checks the other holds again
			e.Post(w.shard, w.wake)
		}
		t.deferred = nil
	}
	t.purge(e.Now.Since)
}

func (t *readHolds) purge(now time.Duration) {
	t.all = slices.DeleteFunc(t.all, func(h *ReadHold) bool { return h.until <= now })
	if t.count.Store(int32(len(t.all))); len(t.all) == 0 {
		t.deferred = nil // their own timers are due
	}
}

// HasReadHolds reports whether DeferForReadHolds may defer any write.
func (e *Env) HasReadHolds() bool { return e.shared.readHolds.count.Load() > 0 }

// DeferForReadHolds returns how long a write must wait, at most until latest. If a hold ends
// sooner, wake runs in a later step of this shard.
func (e *Env) DeferForReadHolds(op *wire.Op, began, latest time.Duration,
	wake func()) time.Duration {
	var leaves []uint32
	if op.Txn == nil {
		leaves = append(leaves, HeldLeaf(op.Key))
	} else {
		for i := range op.Txn.Writes {
			leaves = append(leaves, HeldLeaf(op.Txn.Writes[i].Key))
		}
	}

	t, now := &e.shared.readHolds, e.Now.Since
	t.mu.Lock()
	defer t.mu.Unlock()
	t.purge(now)
	until := now
	for _, h := range t.all {
		if end := min(h.until, began+h.Length, latest); end > until && h.hasAny(leaves) {
			until = end
		}
	}
	if until > now {
		t.deferred = append(t.deferred, deferredWrite{e.Shard, wake})
	}
	return until - now
}

func (h *ReadHold) hasAny(leaves []uint32) bool {
	return slices.ContainsFunc(leaves, func(leaf uint32) bool {
		_, isHeld := slices.BinarySearch(h.Leaves, leaf)
		return isHeld
	})
}
