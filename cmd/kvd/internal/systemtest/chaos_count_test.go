package systemtest

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// chaosCounter records the results of the increments of one counter in a linearizable bucket.
type chaosCounter struct {
	name string

	mu      sync.Mutex
	sums    map[int64]bool // the results of acknowledged increments
	last    int64          // the largest of sums
	inDoubt int64
}

// TestClusterCounts increments counters concurrently while nodes are killed, paused, isolated and
// wiped. Each acknowledged increment must count exactly once, and each one in doubt at most once.
// The final value must be at least as large as every result that a client received.
func TestClusterCounts(t *testing.T) {
	systemTest(t)
	if testform.Race && *budget == 0 {
		t.Skip("real processes")
	}
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	const callers, counters = 16, 10
	c := newChaosCluster(t, drawSeed(t), 5)
	c.retry(c.makeAtomic) // fails until the nodes are connected
	var all []*chaosCounter
	var keys []string
	for i := range counters {
		k := &chaosCounter{name: fmt.Sprintf("atomic/%d", i), sums: map[int64]bool{}}
		all, keys = append(all, k), append(keys, k.name)
	}
	stats := newChaosStats()
	ctx, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	for i := range callers {
		caller := c.client(i % len(c.nodes))
		defer caller.Close()
		wg.Go(func() {
			for n := i; ctx.Err() == nil; n++ {
				all[n%counters].add(t, caller, stats)
			}
		})
	}
	events := c.injectFaults(max(8*time.Second, *budget), keys, stats)
	stop()
	wg.Wait()
	c.awaitConvergence(keys, time.Minute)
	reader := c.client(0)
	defer reader.Close()
	for _, k := range all {
		k.check(t, reader)
	}
	t.Log(stats)
	for what, times := range events {
		count(t, "counters "+what, times)
	}
	count(t, "counters additions confirmed", stats.acked.Load())
	count(t, "counters additions in doubt", stats.inDoubt.Load())
}

func (c *chaosCluster) makeAtomic() error {
	return c.command("bucket", "set", "atomic", "linearizable")
}

// check compares the final value of the counter with the results of its increments.
func (k *chaosCounter) check(t *testing.T, reader *client.ClusterClient) {
	t.Helper()
	confirmed := int64(len(k.sums))
	checkCounter(t, reader, k.name, max(confirmed, k.last), confirmed+k.inDoubt)
}

func checkCounter(t *testing.T, reader *client.ClusterClient, name string, minimum, maximum int64) {
	t.Helper()
	v, err := reader.Get(context.Background(), []byte(name), client.ReadOptions{})
	if err != nil || len(v.All) != 1 {
		t.Errorf("%s: %q, %v", name, v.All, err)
	} else if sum, err := strconv.ParseInt(string(v.All[0]), 10, 64); err != nil || sum < minimum || sum > maximum {
		t.Errorf("%s is %s; its acknowledged increments and those in doubt allow %d to %d", name, v.All[0],
			minimum, maximum)
	}
}

// add increments the counter and checks that no other caller received the same result.
func (k *chaosCounter) add(t *testing.T, caller *client.ClusterClient, stats *chaosStats) {
	var sum int64
	err := stats.timed("addition", k.name, func(ctx context.Context) (err error) {
		sum, err = caller.Add(ctx, []byte(k.name), 1, client.WriteOptions{})
		return err
	})
	k.mu.Lock()
	defer k.mu.Unlock()
	switch {
	case errors.Is(err, wire.ErrInDoubt):
		k.inDoubt++
		stats.inDoubt.Add(1)
	case err != nil:
		stats.refused.Add(1)
	case k.sums[sum]:
		t.Errorf("%s: two callers received the result %d", k.name, sum)
	default:
		k.sums[sum], k.last = true, max(k.last, sum)
		stats.acked.Add(1)
	}
}
