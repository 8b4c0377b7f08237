package client

import (
	"testing"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestVersionBoundNeedsMemberOfEveryMajority(t *testing.T) {
	r := &wire.Ring{Members: []wire.RingMember{{ID: "a"}, {ID: "b"}, {ID: "c"}, {ID: "d"}},
		Owners: [][]int{{0, 1, 2}, {1, 2, 3}}}
	for ids, want := range map[string]bool{"": false, "b": false, "ab": false, "bc": true, "abd": true} {
		nodes := map[ring.NodeID]bool{}
		for _, id := range ids {
			nodes[ring.NodeID(id)] = true
		}
		if got := meetsEveryMajority(r, nodes); got != want {
			t.Errorf("members %q: %t, want %t", ids, got, want)
		}
	}
}
