package sim

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// The terms of the bounds on a convergence.
const (
	// convergenceRoundTrips does not grow with the keys. A loop that takes a round trip for each
	// partition needs ten times as many.
	convergenceRoundTrips = 100
	// copiesSent is how often missing data may be sent, because hints may overlap with streams.
	copiesSent = 2
	// comparisonBytes is what a node may send to compare one partition with one of its replicas,
	// of which a simulation has at most maxReplicas.
	comparisonBytes, maxReplicas = 200, 5
	// periodicBytes is what a node may send per second and member in gossip, pings and summaries.
	periodicBytes = 1000
	// topologyCopies is how often a node may send each topology in votes and progress reports,
	// apart from one copy for each member.
	topologyCopies = 12
)

// Convergence measures the time and the traffic since the end of the faults. Replicas that converge
// only slowly, or by sending too much, fail the test; see Await.
type Convergence struct {
	sim        *Cluster
	began      time.Duration
	sent       [256]int64 // bytes sent before the start, by env.Kind
	topologies int        // topologies chosen before the start
}

// BeginConvergence starts the measurement.
func (s *Cluster) BeginConvergence() *Convergence {
	return &Convergence{s, s.Net.Now(), s.SentByKind, len(s.Checker.chosen)}
}

// Overhead is the cost of a convergence that depends on neither the data nor the network.
type Overhead struct {
	Timers      time.Duration // such as backoffs and the interval of anti-entropy
	Comparisons int64         // of each partition
}

// Await runs the simulation until remaining returns "", and checks how long that took and how much
// the nodes sent. missing is the size of the data that the replicas lacked.
func (c *Convergence) Await(missing int64, o Overhead, remaining func() string) {
	s := c.sim
	limit := o.Timers + convergenceRoundTrips*(2*s.Net.Faults.Delay+s.Net.Faults.Jitter)
	// An injected disk fault may have postponed the build of a Merkle tree; see
	// Node.noteFailedBuild.
	limit += max(s.treesRetriedAt-c.began, 0)
	if s.Setup.Bandwidth > 0 {
		limit += time.Duration(copiesSent * missing * int64(time.Second) / s.Setup.Bandwidth)
	}
	for s.Failure == "" {
		left := remaining()
		if left == "" {
			break
		}
		if s.Net.Now() > c.began+limit {
			s.Failf("not converged after %v: %s", limit, left)
		}
		s.RunFor(time.Second)
	}
	seconds := int64((s.Net.Now() - c.began + time.Second - 1) / time.Second)
	s.Counters["seconds to converge"] += seconds

	// Topologies have their own bound, because their size would hide wasted data.
	nodes := int64(len(s.Nodes))
	topologies := int64(len(s.Checker.chosen)-c.topologies) + seconds // they are also repeated
	c.checkTraffic("topologies", isAboutTopology,
		topologies*nodes*(nodes+topologyCopies)*int64(len(s.AnyUp().Core.Env.Encoded)))
	comparisons := o.Comparisons * nodes * min(nodes, maxReplicas) * ring.Partitions
	c.checkTraffic("data", func(k env.Kind) bool { return !isAboutTopology(k) },
		copiesSent*missing+comparisons*comparisonBytes+seconds*nodes*nodes*periodicBytes)
}

func isAboutTopology(k env.Kind) bool {
	return k == env.MsgTopology || k == env.MsgRegister || k == env.MsgReport ||
		k == env.MsgRecovery
}

// checkTraffic checks the bytes in the messages of the selected kinds.
func (c *Convergence) checkTraffic(what string, selects func(env.Kind) bool, limit int64) {
	total := int64(0)
	byKind := map[env.Kind]int64{}
	for kind, before := range c.sent {
		if sent := c.sim.SentByKind[kind] - before; sent > 0 && selects(env.Kind(kind)) {
			byKind[env.Kind(kind)] = sent
			total += sent
		}
	}
	c.sim.Counters["bytes to converge"] += total
	if total > limit {
		c.sim.Failf("convergence sent %d bytes for %s, want at most %d: %v",
			total, what, limit, byKind)
	}
}

// DataBytes returns the size of the objects on the disk of n, with their keys.
func (n *Node) DataBytes() (size int64) {
	for _, w := range n.Disk.Between(replica.ObjectKeys()) {
		size += int64(len(w.Key) + len(w.Value))
	}
	return size
}

// maxMissingBytes is an upper bound on the data that replicas lack: each might need every version.
func (s *Cluster) maxMissingBytes() (size int64) {
	for _, n := range s.Nodes {
		size += n.DataBytes()
	}
	return size * int64(s.Setup.Replicas)
}
