// Package roundtrip estimates the round-trip time to another process, and derives from it when that
// process counts as silent. It is shared by netquic and replication, which do not import each
// other. The package is not part of the stable API; applications use [kvd/replication/client].
package roundtrip

import (
	"sync"
	"sync/atomic"
	"time"
)

const (
	// CheckInterval is the time between two checks of a process from which a reply is due.
	CheckInterval = 20 * time.Millisecond
	// lifetime is how long an estimate stays valid. Its expiry lets the minimum rise after a change
	// of the route.
	lifetime = 10 * time.Second
)

// SilenceLimit returns how long a process with the given round-trip time may leave pings without a
// reply.
func SilenceLimit(roundTrip time.Duration) time.Duration {
	return 100*time.Millisecond + 2*roundTrip
}

// Minimum is the shortest recent round trip. It is a minimum because an average would grow with the
// delays of a process that keeps pausing, and that process would then no longer count as silent.
// Its times are readings of the caller's monotonic clock. It is safe for concurrent use.
type Minimum struct {
	value, expiry atomic.Int64 // durations; see Get

	mu       sync.Mutex
	raisedAt time.Duration // time at which Add last capped a sample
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

// Add takes a sample: a request that was sent at the time sent has been responded to at now.
//
// A sample may include a pause of either process, such as a garbage collection. Add therefore caps
// it at about twice the estimate. A capped sample does not renew the expiry, so that the caller
// soon takes another one.
func (m *Minimum) Add(sent, now time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()

	old, expiry := m.Get()
	took := now - sent
	highest := 2*old + CheckInterval
	switch {
	case sent < m.raisedAt:
	// The sample was in transit when the last one was capped, so the same pause has delayed it.
	case took >= old && now < expiry:
	// The estimate is still valid, and the sample is no shorter.
	case took > highest:
		m.raisedAt = now
		m.value.Store(int64(highest))
	default:
		m.Set(took, now)
	}
}
