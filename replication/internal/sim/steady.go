package sim

import (
	"math/rand/v2"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
)

// The latencies of a SteadyCluster.
const (
	steadyLinkDelay = 200 * time.Microsecond
	steadyWorkDelay = 50 * time.Microsecond
	steadySyncDelay = time.Millisecond
)

// SteadyCluster returns a fault-free cluster whose links, disks and timers have no jitter. The
// order of its events therefore follows from the protocols, and an added random draw does not
// change it. The test sets the shape of the cluster in setup.
func SteadyCluster(t testing.TB, setup Setup) *Cluster {
	setup.isSteady = true
	setup.Faults = simnet.Faults{Delay: steadyLinkDelay}
	s := New(t, 1, func(c *Setup) { *c = setup })
	s.Net.Run(5 * time.Second)
	return s
}

// workDelay returns the time that a disk takes to make the result of some work visible.
func (s *Cluster) workDelay() time.Duration {
	if s.Setup.isSteady {
		return steadyWorkDelay
	}
	return time.Duration(s.Net.Rand.IntN(100)) * time.Microsecond
}

// syncDelay returns the time that a disk takes to sync.
func (s *Cluster) syncDelay() time.Duration {
	if s.Setup.isSteady {
		return steadySyncDelay
	}
	return time.Duration(200+s.Net.Rand.IntN(3000)) * time.Microsecond
}

// randomSource returns the source of randomness for the current process of n.
func (n *Node) randomSource() rand.Source {
	source := rand.NewPCG(n.Cluster.seed, uint64(n.Process)<<32|uint64(n.ID.Number()))
	if n.Cluster.Setup.isSteady {
		return &steadySource{next: source.Uint64()}
	}
	return source
}

// steadySource yields numbers that differ, so that they can serve as IDs, but only in their middle
// bits. Package rand derives a number in a range from the high bits, or from the low bits if the
// range is a power of two. All draws from one range thus have the same result.
type steadySource struct{ next uint64 }

func (s *steadySource) Uint64() uint64 {
	s.next += 1 << 8
	return s.next
}
