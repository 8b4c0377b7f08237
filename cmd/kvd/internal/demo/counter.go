package demo

import (
	"context"
	"fmt"
	"strconv"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// demoCounter is a counter that clients increment during the load phases. The responses that they
// received bound its final value. A confirmed increment was applied, a refused one was not, and one
// in doubt may have been.
type demoCounter struct {
	confirmed, inDoubt, refused atomic.Int64
	sum                         int64 // the value found on disk
}

const (
	demoCounterKey = ring.Atomic + "/visits"
	counterClients = 2 // concurrent clients of the counter
)

// countLoop increments the counter until ctx is canceled.
func (d *demo) countLoop(ctx context.Context, nodes *rotation, pause time.Duration) error {
	for ctx.Err() == nil {
		// The end of the phase must not cancel a request, which would leave its outcome in doubt.
		step, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*time.Second)
		_, err := nodes.next().Add(step, []byte(demoCounterKey), 1, client.WriteOptions{})
		cancel()

		switch {
		case err == nil:
			d.counter.confirmed.Add(1)
		case isRefusal(err):
			d.counter.refused.Add(1)
		default:
			d.counter.inDoubt.Add(1)
		}
		time.Sleep(pause)
	}
	return nil
}

// check compares the stored counter with the confirmed and in-doubt increments.
func (c *demoCounter) check(value []byte) error {
	sum, err := strconv.ParseInt(string(value), 10, 64)
	minSum := c.confirmed.Load()
	maxSum := c.confirmed.Load() + c.inDoubt.Load()
	if err != nil || sum < minSum || sum > maxSum {
		return fmt.Errorf("counter %s is %q, but must be between %d and %d", demoCounterKey, value,
			minSum, maxSum)
	}
	c.sum = sum
	return nil
}

func (c *demoCounter) String() string {
	return fmt.Sprintf("The counter %s is %s: each of the %s acknowledged increments was applied "+
		"once. Increments with an unknown outcome: %d (%d applied).",
		demoCounterKey, display.Count(c.sum),
		display.Count(c.confirmed.Load()), c.inDoubt.Load(), c.sum-c.confirmed.Load())
}
