package demo

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication"
	"kvd/replication/ring"
)

// demoCounter is a number that callers add to for as long as clients write and read. What they were
// told says what it has to be in the end.
type demoCounter struct {
	confirmed, inDoubt atomic.Int64
	sum                int64 // on the disks
}

const (
	demoCounterKey = ring.Atomic + "/visits"
	demoCounting   = 2 // callers that add to it at a time
)

// makeCounter sees to it that there is a bucket in which nothing that is added gets lost.
func (d *demo) makeCounter(ctx context.Context) error {
	change := ring.Change{Do: ring.Bucket, Bucket: ring.Atomic, Rule: "linearizable"}
	for began := time.Now(); ; time.Sleep(50 * time.Millisecond) {
		_, err := d.client.Members(ctx, &change, false)
		if err == nil || ctx.Err() != nil || time.Since(began) > 30*time.Second {
			return err // until then the nodes may not all have met
		}
	}
}

// countLoop adds 1, over and over.
func (d *demo) countLoop(ctx context.Context, pause time.Duration) error {
	for ctx.Err() == nil {
		step, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*time.Second)
		_, err := d.client.Add(step, []byte(demoCounterKey), 1, replication.WriteOptions{})
		cancel()
		if _, isRefused := errors.AsType[*replication.UnavailableError](err); err == nil {
			d.counter.confirmed.Add(1)
		} else if !isRefused && !errors.Is(err, replication.ErrOverloaded) {
			d.counter.inDoubt.Add(1)
		}
		time.Sleep(pause)
	}
	return nil
}

// check compares the counter on the disks with what its callers were told.
func (c *demoCounter) check(value []byte) error {
	sum, err := strconv.ParseInt(string(value), 10, 64)
	least, most := c.confirmed.Load(), c.confirmed.Load()+c.inDoubt.Load()
	if err != nil || sum < least || sum > most {
		return fmt.Errorf("counter %s is %q, but must be between %d and %d", demoCounterKey, value,
			least, most)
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
