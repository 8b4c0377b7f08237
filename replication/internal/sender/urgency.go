package sender

import (
	"context"
	"math"
	"time"
)

// Long work, such as a scan of many pages, yields to other requests: the node delays its responses,
// so that it does not slow them down. This file lets the sender decide for how long it can afford
// that.

// YieldingLimit is the entry limit of a page that may yield to other requests. Only the client can
// allow that, because the node knows neither the start nor the deadline of the whole scan. Every
// release treats it as no limit.
const YieldingLimit uint64 = math.MaxUint64

// IsUrgent reports whether long work has used a quarter of the time until the deadline of ctx. It
// then stops yielding to requests, so that yielding does not make it fail.
func IsUrgent(ctx context.Context, began, now time.Time) bool {
	deadline, ok := ctx.Deadline()
	return ok && now.Sub(began) >= deadline.Sub(began)/4
}
