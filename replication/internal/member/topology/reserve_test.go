package topology_test

import (
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

// A node with a full disk must be able to store the topology, or it could not hand off its
// partitions.
func TestFullNodeLeaves(t *testing.T) {
	testform.Slow(t)
	for _, which := range testform.Size([]int{}, []int{0}, []int{0, 2}) { // the rebalance coordinator, and another node
		s := sim.ChangingCluster(t, 3, 3)
		full, other := s.Nodes[which], s.Nodes[1]
		s.PutAll(t, other, 100, ring.All)
		full.Disk.Full = true
		n := s.AddSpare("n4")
		if err := s.Join(n, other); err != nil {
			t.Fatal(err)
		}
		s.RunFor(200 * time.Millisecond) // until it is seen alive
		if err := s.ChangeMembers(other, ring.Change{Do: ring.Remove, Node: full.ID}); err != nil {
			t.Fatal(err)
		}
		if _, err := s.Settle(time.Minute); err != nil {
			t.Fatal(err)
		}
		if _, isMember := n.Core.Env.Place.Member(full.ID); isMember || s.Failure != "" {
			t.Errorf("%s is a member: %t; %s", full.ID, isMember, s.Failure)
		}
		for i := range 100 {
			if key := fmt.Sprint("k", i); !n.Has(key) {
				t.Errorf("the new node lacks %s", key)
			}
		}
	}
}

// A topology that a full node has reported as stored must still be in force after a crash.
func TestReservedTopologySurvivesCrash(t *testing.T) {
	s := sim.ChangingCluster(t, 4, 3)
	full := s.Nodes[3]
	full.Disk.Full = true
	if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Drain, Node: full.ID}); err != nil {
		t.Fatal(err)
	}
	s.RunFor(2 * time.Second)
	stored := full.Core.Env.Stored
	full.Crash()
	full.Start()
	if epoch := full.Core.Env.Place.Epoch; stored < 3 || epoch < stored {
		t.Errorf("epoch %d was reported as stored, and the node restarts in epoch %d", stored, epoch)
	}
}
