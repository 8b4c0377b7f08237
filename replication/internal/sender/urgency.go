package sender

import (
	"context"
	"math"
	"time"
)

// UrgentLimit is the entry limit of a page that must not yield to other requests. The node cannot
// decide that, because it does not know when the scan began. Every release treats it as no limit.
const UrgentLimit uint64 = math.MaxUint64

// IsUrgent reports whether long work has used a quarter of the time until the deadline of ctx. It
// then stops yielding to requests, so that yielding does not make it fail.
func IsUrgent(ctx context.Context, began, now time.Time) bool {
	deadline, ok := ctx.Deadline()
	return ok && now.Sub(began) >= deadline.Sub(began)/4
}
