package sim

import (
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/replication/internal/member/env"
)

// QuietCluster returns a cluster without faults and without simulated clients. The test does not
// change its members, and each key has three replicas. off selects mechanisms to disable.
func QuietCluster(t testing.TB, nodes int, off env.Switches) *Cluster {
	setup := Setup{Nodes: nodes, Replicas: 3, Off: off}
	return startQuiet(t, setup)
}

// ZonedCluster returns a fault-free cluster with two nodes in each of three zones.
func ZonedCluster(t testing.TB) *Cluster {
	return startQuiet(t, Setup{Nodes: 6, Replicas: 3, Zones: 3})
}

// CommitCluster returns a cluster of three nodes, and the owners of CommitA and CommitB. The
// cluster is an AtomicCluster.
func CommitCluster(t *testing.T) (*Cluster, []*Node) {
	s := AtomicCluster(t, 3, 3)
	owners, _ := s.Owners(CommitA)
	return s, owners
}

// AtomicCluster returns a fault-free cluster with the linearizable bucket "atomic".
func AtomicCluster(t testing.TB, nodes, replicas int) *Cluster {
	setup := Setup{Nodes: nodes, Replicas: replicas, Moves: true, CAS: true}
	return startQuiet(t, setup)
}

// CacheCluster returns a fault-free cluster of three nodes whose bucket "atomic" is a cache.
func CacheCluster(t testing.TB) *Cluster {
	setup := Setup{Nodes: 3, Replicas: 3, Moves: true, CAS: true, Caches: true}
	return startQuiet(t, setup)
}

// ChangingCluster returns a fault-free cluster whose membership can change.
func ChangingCluster(t testing.TB, nodes, replicas int) *Cluster {
	setup := Setup{Nodes: nodes, Replicas: replicas, Moves: true}
	return startQuiet(t, setup)
}

// presetsBypassSettled is set by MainOfMode.
var presetsBypassSettled bool

// MainOfMode is Main for the tests of a replication mode. The mode serves all reads of the clusters
// in this file, because a scenario would test nothing if a settled read took its place.
func MainOfMode(m *testing.M) {
	presetsBypassSettled = true
	Main(m)
}

// startQuiet starts a cluster on a fast and reliable network, and gives it time to become ready.
func startQuiet(t testing.TB, setup Setup) *Cluster {
	setup.Length = time.Second
	setup.Off.Settled = setup.Off.Settled || presetsBypassSettled
	setup.Faults = simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}
	s := New(t, 1, func(c *Setup) { *c = setup })
	s.Net.Run(5 * time.Second)
	return s
}
