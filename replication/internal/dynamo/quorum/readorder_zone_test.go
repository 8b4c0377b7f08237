package quorum_test

import (
	"slices"
	"testing"

	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

// A front end coordinates the requests for keys that its node does not store.
func TestCoordinatorReadsFromItsOwnZone(t *testing.T) {
	s := sim.ZonedCluster(t)
	owners, others := s.Owners("k")
	for _, n := range others {
		self, _ := s.Place.Member(n.ID)
		near := owners[slices.IndexFunc(owners, func(owner *sim.Node) bool {
			m, _ := s.Place.Member(owner.ID)
			return m.Zone == self.Zone
		})]
		for i := range 110 {
			near.Paused = i >= 100
			a, err := s.Get(n, "k", ring.One)
			if err != nil || slices.Contains(a.Nodes, near.ID.Number()) == near.Paused {
				t.Fatalf("read %d at %s: nodes %v, %v", i, n.ID, a.Nodes, err)
			}
		}
		near.Resume()
	}
}
