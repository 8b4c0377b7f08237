package cluster

import (
	"context"
	"time"

	"kvd/replication/internal/core"
	"kvd/replication/internal/member/env"
)

// ticker wakes the core at its deadlines. It has no fixed period, so that an idle node sleeps.
// After each tick it sleeps until the earliest deadline of the core, and a step that creates an
// earlier one shortens that sleep with tickBy.
type ticker struct {
	clock    *clock
	sleeping core.WakeTime // when run wakes next
	wake     chan struct{} // signaled when run must wake earlier
}

// tickBy makes run wake at the given time or earlier.
func (t *ticker) tickBy(at time.Duration) {
	if t.sleeping.Lower(at) {
		select {
		case t.wake <- struct{}{}:
		default:
		}
	}
}

// run calls tick at each deadline until ctx is done. nextWake returns the earliest deadline.
func (t *ticker) run(ctx context.Context, tick func(), nextWake func() time.Duration) {
	timer := time.NewTimer(0)
	defer timer.Stop()

	for {
		select {
		case <-timer.C:
		case <-t.wake:
			if left := t.sleeping.Get() - t.clock.uptime(); left > 0 {
				timer.Reset(left)
				continue
			}
		case <-ctx.Done():
			return
		}

		tick()

		// Schedule the next tick. A concurrent step may need an earlier one, and must not be
		// missed. The wake time is therefore reset to Never first: either nextWake sees the
		// deadline of that step, or the step finds Never and lowers the wake time itself.
		t.sleeping.Set(env.Never)

		// Sleep at least a millisecond, which is the resolution of the core's timeouts.
		t.sleeping.Lower(max(nextWake(), t.clock.uptime()+time.Millisecond))
		timer.Reset(t.sleeping.Get() - t.clock.uptime())
	}
}
