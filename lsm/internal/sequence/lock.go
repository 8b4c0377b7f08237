package sequence

import (
	"runtime"
	"sync"
)

// Mutex is a sync.Mutex for a very short critical section. Once a waiter has queued for 1 ms,
// sync.Mutex hands the lock directly from one sleeping waiter to the next, which is very slow for
// such a section. Frequent callers therefore use Acquire instead of Lock.
type Mutex struct{ sync.Mutex }

// Acquire locks m, trying a few times before it blocks.
func (m *Mutex) Acquire() {
	if !m.TryAcquire() {
		m.Lock()
	}
}

// TryAcquire tries a few times to lock m, yielding in between, and reports whether it succeeded.
func (m *Mutex) TryAcquire() bool {
	for range 4 {
		if m.TryLock() {
			return true
		}
		runtime.Gosched()
	}
	return false
}
