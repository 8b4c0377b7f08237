package replica

import (
	"context"
	"time"

	"kvd/replication/wire"
)

// AwaitEviction delays a write of a cache bucket while isFull returns true, but only for a part of
// the time until its deadline. The write is then executed all the same, so a delay slows its writer
// down but does not fail it. The caller holds no lock, because evictions need them.
func AwaitEviction(ctx context.Context, isFull func() bool) {
	const poll, maxDelay = 10 * time.Millisecond, 3 * time.Second
	left := time.Until(wire.DeadlineOf(ctx, wire.DefaultTimeout))
	until := time.Now().Add(min(left/3, maxDelay))
	for isFull() && ctx.Err() == nil && time.Now().Before(until) {
		time.Sleep(poll)
	}
}
