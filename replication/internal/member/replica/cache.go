package replica

import (
	"context"
	"time"

	"kvd/replication/wire"
)

// AwaitEviction applies backpressure to a cache bucket, which evicts keys to stay within its size
// limit. It delays a write while isFull returns true, but for at most a third of the time until the
// deadline of ctx. The write is then executed all the same, so a delay slows its client down but
// does not fail it. The caller must hold no lock, because the eviction may need it.
func AwaitEviction(ctx context.Context, isFull func() bool) {
	const poll, maxDelay = 10 * time.Millisecond, 3 * time.Second
	left := time.Until(wire.DeadlineOf(ctx, wire.DefaultTimeout))
	until := time.Now().Add(min(left/3, maxDelay))
	for isFull() && ctx.Err() == nil && time.Now().Before(until) {
		time.Sleep(poll)
	}
}
