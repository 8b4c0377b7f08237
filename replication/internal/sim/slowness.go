package sim

import (
	"time"

	"kvd/replication/internal/member/env"
)

// Slowness describes a node that works, but slowly. The zero value is a healthy node.
type Slowness struct {
	Reads time.Duration // added to all storage work, because a write reads its key too
	Syncs time.Duration
	Pause time.Duration // of the process in each period of its CPU quota
	Loss  float64       // share of its messages, in both directions, that must be retransmitted
}

const (
	quotaPeriod    = 100 * time.Millisecond
	retransmitTime = 30 * time.Millisecond
)

// Degrade replaces the slowness of n.
func (n *Node) Degrade(to Slowness) {
	n.slowness = to
	var throttle func()
	throttle = func() {
		if n.slowness != to || to.Pause == 0 {
			return
		}
		if n.Up && !n.Paused {
			n.Cluster.PauseFor(n, to.Pause)
		}
		n.Cluster.Net.After(quotaPeriod, throttle)
	}
	throttle()
}

// extraDelay returns how much longer than usual a message from n to m takes.
func (n *Node) extraDelay(m *Node) time.Duration {
	delay := (n.Distance - m.Distance).Abs()
	loss := n.slowness.Loss + m.slowness.Loss
	if loss > 0 && n.Cluster.Net.Rand.Float64() < loss {
		delay += retransmitTime
	}
	return delay
}

// degradeFor makes n slow in a random way. The simulated clients send too few requests for the
// peers to detect that, so some peers are told at once that a node is slow, which may be the wrong
// node. No invariant may depend on that detection.
func (s *Cluster) degradeFor(n *Node, length time.Duration) {
	s.Counters["degraded nodes"]++
	d := time.Duration(1+s.Rand.IntN(90)) * time.Millisecond
	n.Degrade([]Slowness{{Reads: d}, {Syncs: d}, {Pause: d}, {Loss: 0.1}}[s.Rand.IntN(4)])
	s.Net.After(length, func() { n.Degrade(Slowness{}) })
	for _, observer := range s.Nodes {
		slow := []*Node{n, n, s.AnyMember(), nil}[s.Rand.IntN(4)]
		if observer.Up && slow != nil {
			env.DeclareSlow(observer.Core.Env, slow.ID)
		}
	}
}
