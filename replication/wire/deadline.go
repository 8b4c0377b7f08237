package wire

import (
	"context"
	"time"
)

// DefaultTimeout applies to requests whose context has no deadline.
const DefaultTimeout = 10 * time.Second

// DeadlineOf returns the deadline of a request with the given context and timeout.
func DeadlineOf(ctx context.Context, timeout time.Duration) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		return deadline
	}
	return time.Now().Add(timeout)
}
