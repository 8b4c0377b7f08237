package rcu

import (
	"sync"
	"sync/atomic"
	"time"
)

// Domain tracks the readers of a set of shared objects. The zero value is ready to use, and a
// Domain is safe for concurrent use.
//
// A reader accesses the objects only in a read section, between Enter and Exit. An object that has
// been unlinked can be freed after a grace period, which lasts until all read sections that were
// active at the time have ended. The Domain measures it in phases, which are numbered
// consecutively.
//
// Readers register in a sharded Counter, which avoids the two contended atomic operations of a
// reference count. There is one Counter for even phases and one for odd phases, and a reader uses
// the one for the phase that it observed. The phase advances only when the Counter of the previous
// phase is zero.
type Domain struct {
	phase  atomic.Uint64
	inside [2]Counter // readers in a read section, by the parity of their phase

	mu sync.Mutex // serializes phase changes
}

// Enter begins a read section. Read sections must be short, because they delay reclamation.
func (d *Domain) Enter() *Cell {
	c := &d.inside[d.phase.Load()&1].cells[choose()]
	c.n.Add(1)
	return c
}

// Exit ends the read section that Enter began.
func (c *Cell) Exit() { c.n.Add(-1) }

// Mark starts a grace period. Call it after unlinking an object. Once Passed returns true for the
// mark, no reader that could have seen the object is still in its read section.
//
// The grace period takes three phase changes. The first may have examined the cells before the
// object was unlinked. The next two examine both Counters, one of which includes each earlier
// reader, even a reader that chose its cell long before incrementing it.
func (d *Domain) Mark() uint64 { return d.phase.Load() + 3 }

// Passed reports whether the grace period of mark has ended, and advances the phase if possible. It
// never blocks.
func (d *Domain) Passed(mark uint64) bool {
	for d.phase.Load() < mark {
		if !d.mu.TryLock() {
			return false
		}
		phase := d.phase.Load()
		empty := d.inside[(phase+1)&1].Sum() == 0 // no cell is ever negative
		if empty {
			d.phase.Store(phase + 1)
		}
		d.mu.Unlock()
		if !empty {
			return false
		}
	}
	return true
}

// Synchronize waits until all read sections that were active at the time of the call have ended.
func (d *Domain) Synchronize() {
	mark := d.Mark()
	for wait := time.Microsecond; !d.Passed(mark); wait = min(2*wait, time.Millisecond) {
		time.Sleep(wait)
	}
}
