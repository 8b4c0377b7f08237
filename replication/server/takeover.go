package server

import (
	"context"
	"errors"
	"syscall"
	"time"

	"kvd/lsm"
)

// takeover is the deadline for taking over the database lock and the ports from a previous
// process. A killed process holds them for a few milliseconds, until the kernel has cleaned up, and
// "kill -9 PID; kvd" should start a node. They are therefore retried for one second. Polling is
// necessary because a blocking flock cannot be canceled and there is no notification for a free
// port.
type takeover struct{ until time.Time }

const (
	takeoverWait  = time.Second
	takeoverPause = 5 * time.Millisecond
)

func newTakeover() *takeover { return &takeover{until: time.Now().Add(takeoverWait)} }

// acquire calls get until its resource is not in use, the deadline of s passes, or ctx is canceled.
func acquire[T any](ctx context.Context, s *takeover, get func() (T, error)) (T, error) {
	for {
		it, err := get()
		inUse := errors.Is(err, lsm.ErrLocked) || errors.Is(err, syscall.EADDRINUSE)
		if !inUse || time.Now().After(s.until) {
			return it, err
		}
		select {
		case <-ctx.Done():
			return it, err
		case <-time.After(takeoverPause):
		}
	}
}
