package replication

import (
	"context"
	"sync"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/repair"
	"kvd/replication/internal/replica"
)

// EmptyExpired purges expired values and old entries of the change feed to reclaim their disk
// space, until ctx is done.
func (n *Node) EmptyExpired(ctx context.Context) {
	if !n.store.HasObjectLayout() {
		return
	}
	var trimming sync.WaitGroup
	defer trimming.Wait()
	trimming.Go(func() { n.trimJournal(ctx) })
	var clock env.Clocks
	passed := func() int64 {
		now := Instant{Since: time.Since(n.started), WallMillis: time.Now().UnixMilli()}
		clock.Observe(now)
		if now.Since < clock.Steady+env.ClockGrace {
			return 0
		}
		return clock.LocalPassed(now.Since, true)
	}
	for done := int64(0); ; { // the last minute that has been swept
		n.store.ObserveRequests()
		minute := passed() / replica.MinuteMillis
		// Else retried; the disk may be full.
		if minute != done && n.store.Sweep(ctx, passed) == nil {
			done = minute
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(repair.SweepInterval):
		}
	}
}
