package status

import (
	"testing"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The description of a rebalance gives the remaining work, the rate, and what blocks it.
func TestDescribeMoves(t *testing.T) {
	before := ring.Progress{Partitions: 20, Copies: 30, Bytes: 300e6}
	after := ring.Progress{Partitions: 10, Copies: 10, Bytes: 100e6}
	fast := RateBetween(before, after, 4*time.Second)
	for _, c := range []struct {
		m    wire.ClusterMembers
		r    MoveRate
		want string
	}{
		{wire.ClusterMembers{}, fast, ""},
		{wire.ClusterMembers{Progress: after}, fast,
			"rebalancing 10 partitions: 10 replicas (100.0 MB) to stream, 50.0 MB/s, about 2s left"},
		{wire.ClusterMembers{Progress: after}, RateBetween(after, before, time.Second),
			"rebalancing 10 partitions: 10 replicas (100.0 MB) to stream"},
		{wire.ClusterMembers{Progress: ring.Progress{Partitions: 1, Copies: 1}, Waits: "n4 copies"},
			RateBetween(ring.Progress{Copies: 2}, ring.Progress{Copies: 1}, 3*time.Second),
			"rebalancing 1 partition: 1 replica to stream, about 3s left"},
		{wire.ClusterMembers{Progress: ring.Progress{Partitions: 1, Copies: 1}, Waits: "n4 is down"}, MoveRate{},
			"rebalancing 1 partition: 1 replica to stream; waiting: n4 is down"},
		{wire.ClusterMembers{Progress: ring.Progress{Partitions: 3}, Paused: true, Waits: "paused"}, fast,
			"streaming is complete; the previous replicas have 3 partitions to delete; " +
				"paused (to resume, run: kvd node resume)"},
	} {
		if got := DescribeMoves(&c.m, c.r); got != c.want {
			t.Errorf("%+v:\n%s, want\n%s", c.m, got, c.want)
		}
	}
}
