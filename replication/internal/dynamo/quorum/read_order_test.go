package quorum

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

// A difference of more than 2.1 seconds overflows a 32-bit int of nanoseconds.
func TestReadOrderWithLatenciesSecondsApart(t *testing.T) {
	ids := []ring.NodeID{"n1", "n2", "n3"}
	var members []ring.Member
	for _, id := range ids {
		members = append(members, ring.Member{ID: id, Addr: string(id) + ":7400"})
	}
	place, err := ring.NewPlacement(1, members, len(ids))
	if err != nil {
		t.Fatal(err)
	}
	e := &env.Env{Self: "coordinator", Place: place, Links: map[ring.NodeID]*env.Link{
		"n1": env.ConnectedLink(time.Millisecond),
		"n2": env.ConnectedLink(3 * time.Second),
		"n3": env.ConnectedLink(6 * time.Second),
	}}
	e.Members = gossip.New(e.Self, append(ids[:3:3], e.Self), 1, time.Second, rand.New(rand.NewPCG(1, 1)))
	qm := &Mode{env: e}
	for part := range ring.Partition(16) {
		if got := qm.readOrder(nil, part, true); !slices.Equal(got, ids) {
			t.Fatalf("partition %d is read from %v, want %v", part, got, ids)
		}
	}
}
