package verdict

import (
	"math/bits"
	"time"
)

// This file scores the node that seems slowest, the suspect. In each window of time, its responses
// are compared with the reference: the highest 95th percentile of the other nodes. More late
// responses than usual raise the score, and fewer lower it. A high score makes the node slow. The
// observer is the client or the member that takes these samples.

const (
	// A response is late if it takes slowFactor times the reference, plus slowMargin, plus
	// slowFactor network round trips to the suspect.
	slowFactor = 3
	slowMargin = 2 * time.Millisecond
	// The share of late responses that is still normal is usualLate, plus lateFactor times the
	// highest share of any other node.
	usualLate  = 0.03
	lateFactor = 4
	// Each late response beyond that share adds 1 to the score. At slowScore, chance is no
	// explanation. A window adds at most maxGain, so that a single stall is not enough.
	slowScore, maxGain = 13, 5
	// The late responses must belong to at least minPartitions partitions.
	minPartitions = 3
	// A node does not judge itself by a reference above maxReference. Such samples of its peers may
	// be only the ages of pending requests, and not response times.
	maxReference = 150 * time.Millisecond
	// A node with a round trip above maxLocalRoundTrip is in another region.
	maxLocalRoundTrip = 25 * time.Millisecond
)

// suspicion accumulates the evidence against one node, for one kind of work.
type suspicion struct {
	Evidence
	score      float64
	partitions uint32 // of the late responses; one bit for each partition number modulo 32

	began     time.Duration // start of the current window
	reference time.Duration // the last measured Evidence.Others
}

func (s *suspicion) isConclusive() bool {
	return s.score >= slowScore && bits.OnesCount32(s.partitions) >= minPartitions
}

// add updates the score with the samples of a window. When the score has fallen to 0, the slowest
// node becomes the new suspect. slow describes the node that is currently declared slow, if any.
func (s *suspicion) add(k Kind, nodes []Node, slow Evidence) {
	var suspect, slowest *Node
	for i := range nodes {
		n := &nodes[i]
		if n.Name == s.Node {
			suspect = n
		}
		if slowest == nil || n.Samples[k].p95() > slowest.Samples[k].p95() {
			slowest = n
		}
	}

	if suspect == nil || s.score <= 0 {
		suspect = slowest
		s.score = 0
		s.partitions = 0
	}

	s.Node = suspect.Name
	s.Kind = k

	// A window that cannot count against the suspect lowers its score.
	if k == Write && hasDistantSuccessor(suspect, nodes) {
		s.score--
		return
	}
	if hasReference := s.findReference(suspect, nodes, slow); !hasReference {
		s.score--
		return
	}

	// Determine from when a response is late, and which share of late ones is normal.
	h := &suspect.Samples[k]
	limit := slowFactor*(s.reference+suspect.RoundTrip) + slowMargin
	allowed := usualLate
	for _, n := range nodes {
		if late, _ := n.Samples[k].atLeast(limit); late > 0 && n.Name != s.Node {
			allowed = max(allowed, usualLate+lateFactor*float64(late)/float64(n.Samples[k].size()))
		}
	}

	late, partitions := h.atLeast(limit)
	if late > 0 {
		s.Latency = h.p95()
		s.Others = s.reference
	} else if slowest.Samples[k].p95() > slowFactor*h.p95()+slowMargin && h.size() > 0 {
		s.score -= maxGain // another node is now much slower, so the delays are not the suspect's
	}

	s.score += min(float64(late)-allowed*float64(max(h.size(), minSamples)), maxGain)
	s.score = min(s.score, slowScore)
	s.partitions |= partitions
}

// hasDistantSuccessor reports whether the observer is a member of the cluster, and declaring the
// suspect slow could move its work to a node in another region. Slow writes of a replica do not
// justify that, because a quorum hides slow syncs.
func hasDistantSuccessor(suspect *Node, nodes []Node) bool {
	isMember := false
	isDistant := false
	for _, n := range nodes {
		isMember = isMember || n.IsSelf
		if n.Name != suspect.Name && !n.IsSilent && n.RoundTrip > maxLocalRoundTrip {
			isDistant = true
		}
	}
	return isMember && isDistant
}

// findReference sets s.reference to how long the other nodes take, and reports whether that is
// known.
func (s *suspicion) findReference(suspect *Node, nodes []Node, slow Evidence) bool {
	others := time.Duration(0)
	samples := 0
	for _, n := range nodes {
		if n.Name == suspect.Name {
			continue
		}
		others = max(others, n.Samples[s.Kind].p95())
		if !n.IsSelf {
			samples += n.Samples[s.Kind].size()
		}
	}

	if samples >= minSamples/2 {
		s.reference = others
		return !suspect.IsSelf || others < maxReference
	}

	// A node that finds itself slow has stopped coordinating, and so has no samples of its peers.
	// It still works as a replica, and compares that work with the last reference. It does so until
	// its first and its latest observation of the slowness are forgetAfter apart (verdict.go).
	isSlowItself := suspect.IsSelf && suspect.Name == slow.Node
	hasReference := s.reference > 0 && s.reference < maxReference
	return isSlowItself && slow.Last < slow.First+forgetAfter && hasReference
}
