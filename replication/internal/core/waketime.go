package core

import (
	"sync/atomic"
	"time"
)

// WakeTime is the time at which a shard needs its next step. It is safe for concurrent use, so it
// can be read without the shard's lock.
type WakeTime struct{ ns atomic.Int64 }

// Get returns the time.
func (t *WakeTime) Get() time.Duration { return time.Duration(t.ns.Load()) }

// Set replaces the time.
func (t *WakeTime) Set(at time.Duration) {
	if t.Get() != at {
		t.ns.Store(int64(at))
	}
}

// Lower sets the time to at if that is earlier, and reports whether it was.
func (t *WakeTime) Lower(at time.Duration) bool {
	for old := t.ns.Load(); int64(at) < old; old = t.ns.Load() {
		if t.ns.CompareAndSwap(old, int64(at)) {
			return true
		}
	}
	return false
}
