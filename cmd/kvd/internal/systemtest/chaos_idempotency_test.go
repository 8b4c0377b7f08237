package systemtest

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

// TestIdempotentIncrements repeats each increment until it succeeds, while nodes are killed. The
// counter must equal the number of increments, and each must have received a sum of its own. With
// -budget there are 10,000 increments, however long they take.
func TestIdempotentIncrements(t *testing.T) {
	systemTest(t)
	if testform.Race && *budget == 0 {
		t.Skip("real processes")
	}
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	const callers, name = 8, "atomic/total"
	increments, killEvery := int64(600), int64(250)
	if *budget > 0 {
		increments, killEvery = 10_000, 500
	}
	c := newChaosCluster(t, drawSeed(t), 3)
	c.retry(c.makeAtomic)
	ctx, stop := context.WithTimeout(t.Context(), 9*time.Minute) // detects a hang
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	var started, repeated atomic.Int64
	var sums sync.Map
	for i := range callers {
		caller := c.client(i % len(c.nodes))
		running.Go(func() {
			defer caller.Close()
			for n := started.Add(1); n <= increments && ctx.Err() == nil; n = started.Add(1) {
				sum, repetitions := addUntilKnown(ctx, t, caller, name, fmt.Sprint(n))
				repeated.Add(repetitions)
				if other, isTaken := sums.LoadOrStore(sum, n); isTaken {
					t.Errorf("increments %d and %d both received the sum %d", n, other, sum)
				}
			}
		})
	}
	kills := 0
	for next := killEvery; next < increments && ctx.Err() == nil; next += killEvery {
		for started.Load() < next && ctx.Err() == nil {
			time.Sleep(5 * time.Millisecond)
		}
		victims := c.r.Perm(len(c.nodes))[:1+kills%3]
		for _, i := range victims {
			c.kill(i)
		}
		time.Sleep(time.Duration(c.r.IntN(1000)) * time.Millisecond)
		for _, i := range victims {
			c.start(i)
		}
		kills++
		count(t, "idempotent nodes killed", int64(len(victims)))
	}
	running.Wait()
	reader := c.client(0)
	defer reader.Close()
	checkCounter(t, reader, name, increments, increments)
	count(t, "idempotent increments", increments)
	count(t, "idempotent unknown outcomes repeated by the caller", repeated.Load())
}

// addUntilKnown increments a counter. Its deadlines are short, so that the caller too has unknown
// outcomes to repeat, and not only the client.
func addUntilKnown(ctx context.Context, t *testing.T, c *client.ClusterClient, name,
	idempotencyKey string) (sum, repetitions int64) {
	for timeout := time.Second; ctx.Err() == nil; timeout *= 2 {
		limited, cancel := context.WithTimeout(ctx, timeout)
		sum, err := c.Add(limited, []byte(name), 1, client.WriteOptions{IdempotencyKey: idempotencyKey})
		cancel()
		if err == nil {
			return sum, repetitions
		}
		if errors.Is(err, client.ErrBadRequest) {
			t.Errorf("increment %s: %v", idempotencyKey, err)
			break
		}
		if errors.Is(err, client.ErrInDoubt) {
			repetitions++
		}
	}
	return 0, repetitions
}
