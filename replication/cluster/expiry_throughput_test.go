package cluster

import (
	"flag"
	"fmt"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/replication/client"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/stats"
)

var expiredKeys = flag.Int("expired", 20000, "values in TestExpiryKeepsUpWithManyValues")

// count returns the number of keys with the given prefixes on all nodes, up to most for each node
// and prefix.
func (l *localCluster) count(t *testing.T, maximum int, prefixes ...byte) (n int) {
	t.Helper()
	for _, c := range l.nodes {
		for _, prefix := range prefixes {
			it := c.replica.Store().Iter([]byte{prefix}, []byte{prefix + 1})
			for here := 0; here < maximum && it.Next(); here++ {
				n++
			}
			if err := it.Close(); err != nil {
				t.Fatal(err)
			}
		}
	}
	return n
}

// expire sets the grace periods after which the nodes purge expired values and their tombstones.
func (l *localCluster) expire(grace, collect time.Duration) {
	for _, c := range l.nodes {
		c.core.Mutex.Lock()
		c.core.Env.Config.ClockGrace = grace
		c.core.Env.Config.CollectGrace, c.core.Env.Config.CollectInterval = collect, 100*time.Millisecond
		*repair.Inspect(c.core.Repair).NextGC = 0
		c.core.Mutex.Unlock()
	}
}

// When many values expire at once while a client keeps writing, the values and then their
// tombstones are purged promptly. The test logs how long that took, and the request latency.
func TestExpiryKeepsUpWithManyValues(t *testing.T) {
	testform.Slow(t)
	if !testform.Race { // there, other tests would leave these nodes too little processor time
		t.Parallel()
	}
	l := newLocalCluster(t, 3, switches{})
	l.expire(time.Hour, time.Hour)
	cluster, keys := l.client(), *expiredKeys
	defer cluster.Close()
	if testform.Race {
		keys /= 100 // each key is in its own partition, and partitions are checked one at a time
	} else if !testform.IsLong() {
		keys /= 5
	}
	for { // until all nodes are up
		_, err := cluster.Put(t.Context(), []byte("first"), nil, client.WriteOptions{TTL: time.Hour})
		if err == nil {
			break
		}
		t.Log(err)
	}
	requests := func(until func() bool) (p99 time.Duration) {
		var took []time.Duration
		for i := 0; !until(); i++ {
			began := time.Now()
			if _, err := cluster.Put(t.Context(), fmt.Appendf(nil, "live%d", i%1000), make([]byte, 100),
				client.WriteOptions{}); err != nil {
				t.Fatal(err)
			}
			took = append(took, time.Since(began))
			time.Sleep(time.Millisecond)
		}
		slices.Sort(took)
		return took[len(took)*99/100]
	}
	ended := uint64(time.Now().Add(-2 * time.Minute).UnixMilli())
	for i := range keys {
		key := fmt.Appendf(nil, "expired%010d", i)
		for _, c := range l.nodes {
			fixture.PutUntil(t, c.replica, i, key, make([]byte, 1000), ended)
		}
	}
	pause := time.Duration(keys) * 50 * time.Microsecond
	time.Sleep(pause) // lets compactions finish
	quiet := time.Now().Add(time.Second + pause)
	before := requests(func() bool { return time.Now().After(quiet) })
	l.expire(time.Millisecond, time.Hour)
	began := time.Now()
	// Poll the counters, because each scan would read all the deleted entries again.
	all := func(count func(c *stats.Counts) uint64) func() bool {
		return func() (done bool) {
			sum := uint64(0)
			for _, c := range l.nodes {
				n := c.Counts()
				sum += count(&n)
			}
			if done = sum >= uint64(3*keys); !done && time.Since(began) > testnode.HangTimeout {
				t.Fatalf("%d of %d in %v", sum, 3*keys, testnode.HangTimeout)
			}
			return done
		}
	}
	during := requests(all(func(c *stats.Counts) uint64 { return c.Expired }))
	emptied, bytes := time.Since(began), dataBytes(l.nodes[0].node.DB())
	l.expire(time.Millisecond, time.Second)
	requests(all(func(c *stats.Counts) uint64 { return c.Collected }))
	// An anti-entropy round in progress may have restored a tombstone, which is purged a little
	// later.
	left := func() int { return l.count(t, 1, replica.TombstonePrefix) + l.count(t, 2, replica.ExpiryPrefix) }
	for left() != 3 {
		if time.Since(began) > testnode.HangTimeout {
			t.Fatalf("%d entries are left, want the 3 of the unexpired value", left())
		}
		time.Sleep(10 * time.Millisecond)
	}
	t.Logf("%d values were purged in %v, and their tombstones in %v; put p99 was %v before and %v "+
		"meanwhile; the database had %d MB, and then %d", keys, emptied.Round(time.Millisecond),
		time.Since(began).Round(time.Millisecond), before, during, bytes>>20, dataBytes(l.nodes[0].node.DB())>>20)
}
