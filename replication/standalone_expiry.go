package replication

import (
	"context"
	"time"

	"kvd/replication/internal/replica"
)

// EmptyExpired purges expired values to reclaim their disk space, until ctx is done.
func (n *Node) EmptyExpired(ctx context.Context) {
	if !n.store.HasObjectLayout() {
		return
	}
	var clock clocks
	passed := func() int64 {
		now := Instant{Since: time.Since(n.started), WallMillis: time.Now().UnixMilli()}
		if clock.look(now); now.Since < clock.steady+clockGrace {
			return 0
		}
		return now.WallMillis
	}
	for done := int64(0); ; { // up to this minute
		minute := passed() / replica.MinuteMillis
		if minute != done && n.store.Sweep(ctx, passed) == nil { // else there may be room soon
			done = minute
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(sweepInterval):
		}
	}
}
