package sim

import (
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
)

// DiscoveredCluster returns a cluster whose first topology records the disks of its initial
// members, as after a bootstrap from a member list. None of them has started yet.
func DiscoveredCluster(t testing.TB, nodes int) *Cluster {
	s := New(t, 1, func(c *Setup) {
		*c = Setup{Nodes: nodes, Replicas: 3, Length: time.Second, Moves: true,
			Faults: simnet.Faults{Delay: 200 * time.Microsecond}}
	})
	first, err := replica.DecodeTopology(s.Known)
	if err != nil {
		t.Fatal(err)
	}
	for i, n := range s.Nodes {
		n.Crash()
		n.Disk = s.NewDisk()
		first.Members[i].Disk = n.Disk.Number
	}
	s.Known = topology.BootstrapValue(first)
	return s
}
