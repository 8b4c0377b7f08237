package replication

import (
	"flag"
	"fmt"
	"slices"
	"testing"
	"time"

	"kvd/replication/client"
	"kvd/replication/internal/repair"
	"kvd/replication/internal/replica"
)

var expiredKeys = flag.Int("expired", 20000, "values in TestExpiredValuesLeaveAsFastAsTheyCome")

// count is how many keys of some kinds all nodes have, at most that many of each.
func (l *localCluster) count(t *testing.T, most int, prefixes ...byte) (n int) {
	t.Helper()
	for _, c := range l.nodes {
		for _, prefix := range prefixes {
			it := c.replica.Store().Iter([]byte{prefix}, []byte{prefix + 1})
			for here := 0; here < most && it.Next(); here++ {
				n++
			}
			if err := it.Close(); err != nil {
				t.Fatal(err)
			}
		}
	}
	return n
}

// expire has the nodes take away what has ended, and forget it, after so long.
func (l *localCluster) expire(grace, collect time.Duration) {
	for _, c := range l.nodes {
		c.mu.Lock()
		c.core.env.Config.ClockGrace = grace
		c.core.env.Config.CollectGrace, c.core.env.Config.CollectInterval = collect, 100*time.Millisecond
		*repair.Inspect(&c.core.repair).NextGC = 0
		c.mu.Unlock()
	}
}

// Many values end at once, while a client goes on: their bytes are given back soon, and then they are
// forgotten. The log has how long that took, and how long requests did meanwhile.
func TestExpiredValuesLeaveAsFastAsTheyCome(t *testing.T) {
	t.Parallel()
	l := newLocalCluster(t, 3)
	l.expire(time.Hour, time.Hour)
	cluster, keys := l.client(), *expiredKeys
	defer cluster.Close()
	if raceEnabled {
		keys /= 100 // each is in a partition of its own, and those are asked about one by one
	} else if !longForm {
		keys /= 5
	}
	for { // all have to be up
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
			putUntil(t, c.replica, i, key, make([]byte, 1000), ended)
		}
	}
	pause := time.Duration(keys) * 50 * time.Microsecond
	time.Sleep(pause) // compactions end
	quiet := time.Now().Add(time.Second + pause)
	before := requests(func() bool { return time.Now().After(quiet) })
	l.expire(time.Millisecond, time.Hour)
	began := time.Now()
	// The counters say it: to look would read what was deleted, again and again.
	all := func(count func(c *CoreCounts) uint64) func() bool {
		return func() (done bool) {
			sum := uint64(0)
			for _, c := range l.nodes {
				n := c.Counts()
				sum += count(&n)
			}
			if done = sum >= uint64(3*keys); !done && time.Since(began) > patience {
				t.Fatalf("%d of %d in %v", sum, 3*keys, patience)
			}
			return done
		}
	}
	during := requests(all(func(c *CoreCounts) uint64 { return c.Expired }))
	emptied, bytes := time.Since(began), l.nodes[0].dataBytes()
	l.expire(time.Millisecond, time.Second)
	requests(all(func(c *CoreCounts) uint64 { return c.Collected }))
	// A comparison of trees that was under way may have brought one back: that goes a little later.
	left := func() int { return l.count(t, 1, replica.TombstonePrefix) + l.count(t, 2, replica.ExpiryPrefix) }
	for left() != 3 {
		if time.Since(began) > patience {
			t.Fatalf("%d entries are left, not the 3 of the value that lives", left())
		}
		time.Sleep(10 * time.Millisecond)
	}
	t.Logf("%d values were emptied in %v, and forgotten in %v; 99 of 100 puts took %v before and %v "+
		"meanwhile; the database had %d MB, and then %d", keys, emptied.Round(time.Millisecond),
		time.Since(began).Round(time.Millisecond), before, during, bytes>>20, l.nodes[0].dataBytes()>>20)
}
