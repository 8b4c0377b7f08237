package sim

import (
	"math"
	"math/rand/v2"
	"time"

	"kvd/replication/internal/member/env"
)

// SetLinks gives all links between nodes an exact round trip, without jitter, and a bandwidth in
// each direction. A bandwidth of 0 is unlimited. Clients stay next to the node that they call.
func (s *Cluster) SetLinks(roundTrip time.Duration, bytesPerSecond int64) {
	s.Net.Faults.Delay = roundTrip / 2
	s.Net.Faults.Jitter = 0
	s.Setup.Faults = s.Net.Faults
	s.Setup.Bandwidth = bytesPerSecond
}

// DrawLinks returns a round trip from 0.2 to 80 ms, and a bandwidth from 10 Mbit/s to 1 Gbit/s.
func DrawLinks(rng *rand.Rand) (roundTrip time.Duration, bytesPerSecond int64) {
	roundTrip = time.Duration(200+rng.IntN(79_801)) * time.Microsecond
	return roundTrip, int64(1.25e6 * math.Pow(100, rng.Float64()))
}

// withLinks extends change so that half of the seeds draw their links. The others stay on a local
// network, where the most requests overlap with each fault.
func withLinks(seed uint64, change func(*Setup)) func(*Setup) {
	return func(c *Setup) {
		if change != nil {
			change(c)
		}
		if rng := rand.New(rand.NewPCG(seed, 16)); rng.IntN(2) == 0 {
			roundTrip, bandwidth := DrawLinks(rng)
			c.Faults.Delay = roundTrip / 2
			c.Bandwidth = bandwidth
		}
	}
}

// sentTo returns the bytes that all processes of n have sent to m.
func (n *Node) sentTo(m *Node) int64 { return n.linkTo(m).sent }

// link is one direction between two nodes. As in the real transport, each traffic class has its own
// queue, so bulk data delays neither requests nor gossip. It gets the bandwidth that they leave.
type link struct {
	sent      int64
	processes [2]int                             // of both nodes; the queues end with either
	freeAt    [env.ClassGossip + 1]time.Duration // when the queue of each class will be empty
}

func (n *Node) linkTo(m *Node) *link {
	if n.links == nil {
		n.links = map[*Node]*link{}
	}
	if n.links[m] == nil {
		n.links[m] = new(link)
	}
	return n.links[m]
}

// enqueue adds a message that occupies the link for the time took, and returns how long it takes
// until its last byte has left.
func (l *link) enqueue(now, took time.Duration, class env.Class) time.Duration {
	l.freeAt[class] = max(l.freeAt[class], now) + took
	if class != env.ClassBulk {
		l.freeAt[env.ClassBulk] = max(l.freeAt[env.ClassBulk], now) + took
	}
	return l.freeAt[class] - now
}

// transmit counts a message for m, and passes it to the network once the bandwidth allows.
func (n *Node) transmit(m *Node, class env.Class, message []byte, deliver func([]byte)) {
	s := n.Cluster
	l := n.linkTo(m)
	size := int64(len(message))
	l.sent += size
	s.Sent += size
	s.SentByKind[message[0]] += size
	if s.Setup.Bandwidth == 0 {
		s.Net.Send(n.Name, m.Name, message, deliver)
		return
	}

	processes := [2]int{n.Process, m.Process}
	if l.processes != processes {
		*l = link{sent: l.sent, processes: processes}
	}

	took := time.Duration(size * int64(time.Second) / s.Setup.Bandwidth)
	s.Net.After(l.enqueue(s.Net.Now(), took, class), func() {
		if processes == [2]int{n.Process, m.Process} {
			s.Net.Send(n.Name, m.Name, message, deliver)
		}
	})
}
