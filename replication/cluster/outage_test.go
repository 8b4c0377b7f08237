package cluster

import (
	"context"
	"flag"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

const defaultMissedWrites = 3000

var missedWrites = flag.Int("missed", defaultMissedWrites,
	"writes that a node misses in TestMissedWritesAreRepairedAfterOutage")

// A node that was down receives the writes that it missed, through hints alone or anti-entropy
// alone. The test measures the time and the network traffic. With the default of -missed, it runs in
// simulated time: on nodes that lack processor time, anti-entropy rounds repeat each other's work.
func TestMissedWritesAreRepairedAfterOutage(t *testing.T) {
	testform.Slow(t)
	for _, way := range []struct {
		name string
		off  switches
	}{
		{"hints", switches{Trees: true, Collect: true}},
		{"trees", switches{Hints: true, Collect: true}},
	} {
		t.Run(way.name, func(t *testing.T) {
			if *missedWrites != defaultMissedWrites {
				testOutage(t, way.off)
				return
			}
			synctest.Test(t, func(t *testing.T) { testOutage(t, way.off) })
		})
	}
}

func testOutage(t *testing.T, off switches) {
	l := newLocalCluster(t, 3, off)
	c := l.client()
	defer c.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	value := make([]byte, 100)
	put := func(name string, n int) {
		pairs := make([]client.Pair, n)
		for i := range pairs {
			pairs[i] = client.Pair{Key: fmt.Appendf(nil, "%s%010d", name, i), Value: value}
		}
		if err := c.PutAll(ctx, pairs, client.WriteOptions{}, nil); err != nil {
			t.Fatal(err)
		}
	}
	put("before", *missedWrites/10)
	time.Sleep(500 * time.Millisecond)
	l.down[2].Store(true)
	for _, n := range l.nodes[:2] {
		n.PeerDown("n3", nil)
	}
	l.nodes[2].PeerDown("n1", nil)
	l.nodes[2].PeerDown("n2", nil)
	put("missed", *missedWrites)
	bytes := 0
	it := l.nodes[0].replica.Store().Iter([]byte{replica.DataPrefix}, []byte{replica.DataPrefix + 1})
	for it.Next() {
		if string(it.Key()[replica.DataHeadBytes:replica.DataHeadBytes+6]) == "missed" {
			bytes += len(it.Key()) + len(it.Value()) - replica.DataHeadBytes
		}
	}
	if err := it.Close(); err != nil {
		t.Fatal(err)
	}
	sent := func() (n int64) {
		for i := range l.sent {
			n += l.sent[i].Load()
		}
		return n
	}
	before, began := sent(), time.Now()
	l.down[2].Store(false)
	for i, n := range l.nodes {
		for j, m := range l.place.Members {
			if i != j && (i == 2 || j == 2) {
				n.PeerUp(string(m.ID))
			}
		}
	}
	key := func(i int) []byte { return fmt.Appendf(nil, "missed%010d", i) }
	for i := 0; i < *missedWrites; {
		o, _, err := l.nodes[2].replica.Read(ring.PartitionOf(key(i)), key(i))
		if err != nil {
			t.Fatal(err)
		}
		if len(o.Clock) > 0 {
			i++
			continue
		}
		if ctx.Err() != nil {
			t.Fatalf("%s has not come in %v", key(i), time.Since(began))
		}
		time.Sleep(5 * time.Millisecond)
	}
	took, total := time.Since(began), sent()-before
	t.Logf("%d keys of %d bytes in total arrived in %v; %d bytes were sent in all directions, %.2f times that",
		*missedWrites, bytes, took.Round(time.Millisecond), total, float64(total)/float64(bytes))
	if limit := 3.0; *missedWrites >= 3000 && float64(total) > limit*float64(bytes) {
		t.Errorf("more than %.1f times what was missed was sent", limit)
	}
}
