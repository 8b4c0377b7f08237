package server

import (
	"context"
	"errors"
	"syscall"
	"time"

	"kvd/lsm"
)

// RetryInUse calls acquire until it no longer fails because a port or a database is in use, a
// second has passed, or ctx is canceled. It returns the result of the last call.
//
// A killed process holds its ports and locks for a few milliseconds, until the kernel has cleaned
// up, so a program that is restarted immediately has to wait for them. Open does so for the data
// directory and the node's port. Use RetryInUse for the other ports of the program.
func RetryInUse(ctx context.Context, acquire func() error) error {
	// Polling is necessary because a blocking flock cannot be canceled, and there is no
	// notification for a free port.
	const wait, pause = time.Second, 5 * time.Millisecond
	for start := time.Now(); ; {
		err := acquire()
		inUse := errors.Is(err, lsm.ErrLocked) || errors.Is(err, syscall.EADDRINUSE)
		if !inUse || time.Since(start) > wait {
			return err
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(pause):
		}
	}
}
