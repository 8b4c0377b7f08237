package node

import (
	"context"
	"sync"
	"time"

	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
)

// PurgeExpired purges expired values and old entries of the change feed to reclaim their disk
// space, and reports expiries to watchers, until ctx is done.
func (n *Node) PurgeExpired(ctx context.Context) {
	if !n.store.HasObjectLayout() {
		return
	}

	var tasks sync.WaitGroup
	defer tasks.Wait()

	tasks.Go(func() { n.trimJournal(ctx) })
	tasks.Go(func() { n.store.RecordExpiries(ctx, n.clock.read) })
	for done := int64(0); ; { // the last minute that has been swept
		n.background.Observe()
		minute := n.clock.passed() / replica.MinuteMillis
		// A sweep can fail, for example on a full disk. It is then repeated after the next
		// interval.
		if minute != done && n.store.Sweep(ctx, n.clock.passed) == nil {
			done = minute
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(repair.SweepInterval):
		}
	}
}

// standaloneClock decides how far the clock of a standalone node can be trusted. A purge cannot be
// undone, so a clock that has jumped forward must not cause one. ExpiryClock.Passed, the time up to
// which values may be purged, is therefore 0 until the clock has run for env.ClockGrace without a
// jump. It is safe for concurrent use.
type standaloneClock struct {
	started time.Time
	mu      sync.Mutex
	clocks  env.Clocks
}

func newStandaloneClock() *standaloneClock {
	k := &standaloneClock{started: time.Now()}
	k.read() // the first reading begins the grace period
	return k
}

func (k *standaloneClock) passed() int64 { return k.read().Passed }

func (k *standaloneClock) read() replica.ExpiryClock {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := env.Instant{Since: time.Since(k.started), WallMillis: time.Now().UnixMilli()}
	k.clocks.Observe(now)
	c := replica.ExpiryClock{Uptime: now.Since.Milliseconds(), Now: now.WallMillis}
	if now.Since >= k.clocks.Steady+env.ClockGrace {
		// There are no peers, so the clock counts as agreeing with them.
		c.Passed = k.clocks.LocalPassed(now.Since, true)
	}
	return c
}
