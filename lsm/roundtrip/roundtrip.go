// Package roundtrip estimates the distance to another process, and derives when it counts as
// silent. It is shared by netquic and replication, which do not import each other. The package
// serves kvd itself; applications use [kvd/replication/client].
package roundtrip

import (
	"sync"
	"sync/atomic"
	"time"
)

const (
	// CheckInterval is the time between two checks of a process from which a reply is due.
	CheckInterval = 20 * time.Millisecond
	// lifetime lets the minimum rise after a change of the route.
	lifetime = 10 * time.Second
)

// SilenceLimit returns how long a process at the given distance may leave pings without a reply.
func SilenceLimit(roundTrip time.Duration) time.Duration {
	return 100*time.Millisecond + 2*roundTrip
}

// Minimum is the shortest recent round trip. A smoothed estimate would learn to tolerate a process
// that stutters. Its times are readings of the caller's monotonic clock. It is safe for concurrent
// use.
type Minimum struct {
	value, expiry atomic.Int64

	mu       sync.Mutex
	raisedAt time.Duration // of the last capped step
}

// Get returns the estimate, and when it needs a new sample. If expiry is 0, the estimate is only a
// lower bound.
func (m *Minimum) Get() (roundTrip, expiry time.Duration) {
	return time.Duration(m.value.Load()), time.Duration(m.expiry.Load())
}

// Set replaces the estimate with a round trip that is known to be a minimum.
func (m *Minimum) Set(roundTrip, now time.Duration) {
	m.value.Store(int64(roundTrip))
	m.expiry.Store(int64(now + lifetime))
}

// Add takes a sample. It may include a pause of either process, so it can only about double the
// estimate, which then stays expired. The samples that were in transit at that time are ignored,
// because the same pause has delayed them.
func (m *Minimum) Add(sent, now time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	old, expiry := m.Get()
	switch took, highest := now-sent, 2*old+CheckInterval; {
	case sent < m.raisedAt:
	case took >= old && now < expiry:
	case took > highest:
		m.raisedAt = now
		m.value.Store(int64(highest))
	default:
		m.Set(took, now)
	}
}
