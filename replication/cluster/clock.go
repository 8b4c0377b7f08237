package cluster

import (
	"sync/atomic"
	"time"

	"kvd/replication/internal/member/env"
)

// clock reads the two times of the core: a monotonic one for timeouts, and the wall clock.
type clock struct {
	born   time.Time    // the origin of the monotonic times
	offset atomic.Int64 // for tests; the milliseconds by which the wall clock is wrong
}

// uptime returns the monotonic time.
func (k *clock) uptime() time.Duration { return time.Since(k.born) }

func (k *clock) instant() env.Instant { return k.instantAt(time.Now()) }

func (k *clock) instantAt(now time.Time) env.Instant {
	return env.Instant{Since: now.Sub(k.born), WallMillis: now.UnixMilli() + k.offset.Load()}
}
