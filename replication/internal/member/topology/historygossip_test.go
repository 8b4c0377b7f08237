package topology_test

import (
	"cmp"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

// sightings returns what each node other than n has seen of it.
func sightings(s *sim.Cluster, n *sim.Node) (all []replica.Sighting) {
	for _, peer := range s.Nodes {
		if peer != n {
			all = append(all, peer.Core.Topology.Histories.SightingsOf(n.ID)...)
		}
	}
	return all
}

func byPosition(a, b replica.Sighting) int { return cmp.Compare(a.Position, b.Position) }

func TestPositionsReachAllPeersByGossip(t *testing.T) {
	testform.Slow(t)
	for _, nodes := range []int{3, 9, 20} {
		s := sim.QuietCluster(t, nodes, env.Switches{})
		owners, _ := s.Owners("k")
		n := owners[0]
		for _, writes := range []int{1, 1, 20} {
			messages := 0
			s.OnSend = func(_ *sim.Node, message []byte) {
				if env.Kind(message[0]) == env.MsgHistory {
					messages++
				}
			}
			var before replica.Sighting
			for range writes {
				before = slices.MaxFunc(sightings(s, n), byPosition)
				if _, err := s.Put(n, "k", "v", ring.All, true); err != nil {
					t.Fatal(err)
				}
				s.RunFor(250 * time.Millisecond)
			}
			s.RunFor(4 * time.Second)
			after := sightings(s, n)
			if len(after) != nodes-1 || len(slices.Compact(slices.Clone(after))) > 1 || after[0] == before {
				t.Fatalf("%d nodes: the position was %v, and the peers now have %v", nodes, before, after)
			}
			if messages > 2*len(owners) {
				t.Errorf("%d nodes: %d writes have caused %d announcements", nodes, writes, messages)
			}
		}

		// The peers keep the position through a power failure, also those that write nothing else.
		s.RunFor(2 * time.Second)
		want := sightings(s, n)
		for _, node := range s.Nodes {
			node.Disk.Log = nil
			node.Crash()
		}
		for _, peer := range s.Nodes {
			if peer != n {
				peer.Start()
			}
		}
		if got := sightings(s, n); !slices.Equal(got, want) {
			t.Errorf("%d nodes: the peers have stored %v, want %v", nodes, got, want)
		}
	}
}
