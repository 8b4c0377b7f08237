// Package verdict ranks the nodes of a cluster as healthy, slow or silent, for clients and members
// alike. It has no clock and performs no I/O. A verdict affects only the choice of coordinators,
// read sources and leaders, and never the safety of a request.
//
// A node is silent if it does not return pings; see package roundtrip. It is slow if, for a second
// or more, some of its responses take several times as long as those of every other node at the
// same kind of work. So at most one node is slow, and none is when all are overloaded. The time
// that its distance explains does not count. The late responses must also belong to at least three
// partitions, so that one or two busy partitions do not make their node look slow.
//
// Requests avoid a slow node, and a node without load looks healthy. The verdict therefore outlasts
// its evidence, by a time that doubles with each relapse.
package verdict

import (
	"math/bits"
	"slices"
	"sync/atomic"
	"time"
)

// Verdict is the rank of a node. A lower one is preferred.
type Verdict uint8

const (
	Healthy Verdict = iota
	Slow
	Silent
)

const (
	// A window ends after minWindow if the nodes have minSamples on average, or after maxWindow.
	minWindow, maxWindow = 300 * time.Millisecond, 5 * time.Second
	minSamples           = 10

	// RecoveryTime is how long a first verdict outlasts its evidence.
	RecoveryTime = 10 * time.Second
	maxRelapses  = 4
	// forgetAfter is the time without a slow node after which relapses no longer count. A node
	// that finds itself slow also measures its peers again after that time.
	forgetAfter = 5 * time.Minute
)

// Node is what an observer knows about a node.
type Node struct {
	Name      string
	Samples   *Samples
	RoundTrip time.Duration // the minimum
	IsSilent  bool
	// IsSelf marks the observer. Its own response times include no network delay, so other nodes
	// are never judged by comparison with it alone.
	IsSelf bool
}

// Evidence says why a node is slow.
type Evidence struct {
	Node            string // "" if no node is slow
	Kind            Kind
	Latency, Others time.Duration // its 95th percentile, and the highest of the other nodes
	ReadLatency     time.Duration // the last Latency of kind Read, or 0
	First, Last     time.Duration // when it was observed
}

// Of returns the verdict on a node.
func (e *Evidence) Of(node string, isSilent bool) Verdict {
	switch {
	case isSilent:
		return Silent
	case node == e.Node && node != "":
		return Slow
	}
	return Healthy
}

// Detector finds the slow node. Response times are collected in windows of time, separately for
// each Kind. At the end of a window, the node that seems slowest gains or loses points
// (suspicion.go), and it is declared slow once its score is conclusive. Only ClaimUpdate is safe
// for concurrent use.
type Detector struct {
	nextUpdate atomic.Int64

	suspicions [kinds]suspicion
	latest     Evidence      // of the last slow node
	until      time.Duration // when that verdict ends
	relapses   int           // verdicts after the first; each doubles RecoveryTime

	suspendedUntil time.Duration // no node is declared slow before it
}

// Slow returns the evidence against the node that is slow at the given time.
func (d *Detector) Slow(now time.Duration) Evidence {
	if now >= d.until {
		return Evidence{}
	}
	return d.latest
}

// ClaimUpdate reports whether a caller that has added a sample must call Update.
func (d *Detector) ClaimUpdate(now time.Duration) bool {
	next := d.nextUpdate.Load()
	return int64(now) >= next && d.nextUpdate.CompareAndSwap(next, int64(now+minWindow))
}

// Update evaluates the windows that have ended, and removes their samples.
func (d *Detector) Update(now time.Duration, nodes []Node) {
	if now >= d.until+forgetAfter {
		d.latest = Evidence{}
		d.relapses = 0
	}

	for k := range kinds {
		samples := 0
		sampled := 0 // nodes with samples
		for _, n := range nodes {
			if n.IsSilent {
				n.Samples[k].reset()
			}
			size := n.Samples[k].size()
			samples += size
			sampled += min(size, 1)
		}

		hasEnoughSamples := samples > 0 && samples >= minSamples*sampled
		isOverdue := len(nodes) > 0 && now >= d.suspicions[k].began+maxWindow
		if hasEnoughSamples || isOverdue {
			d.endWindow(now, k, nodes)
		}
	}

	if isIndispensable(d.latest.Node, nodes) {
		d.until = min(d.until, now)
	}
}

// isIndispensable reports whether fewer than two nodes respond besides a peer or, if there are only
// two nodes, whether the other one is silent. That peer may then be the only leader that all others
// can reach, so it must not be avoided as slow.
func isIndispensable(peer string, nodes []Node) bool {
	others := 0
	for _, n := range nodes {
		if n.Name == peer && n.IsSelf {
			return false
		}
		if n.Name != peer && !n.IsSilent {
			others++
		}
	}
	return others < min(2, len(nodes)-1)
}

// endWindow scores the samples of one kind, starts a new window, and declares a node slow if the
// evidence suffices.
func (d *Detector) endWindow(now time.Duration, k Kind, nodes []Node) {
	s := &d.suspicions[k]
	slow := d.Slow(now)
	s.add(k, nodes, slow)
	s.began = now
	for _, n := range nodes {
		n.Samples[k].reset()
	}

	switch {
	case !s.isConclusive() || now < d.suspendedUntil:
		// There is no new verdict.
	case slow.Node != "" && slow.Node != s.Node:
		// Another node than the slow one looks slow now. The load may have moved there because of
		// the verdict, and would move again with a new one. No node is therefore slow for a while.
		d.suspendedUntil = d.until
		d.until = now
	default:
		d.Declare(now, s.Evidence)
		s.score = 0
	}
}

// Declare makes e.Node the slow node, or extends that verdict.
func (d *Detector) Declare(now time.Duration, e Evidence) {
	e.First, e.Last = now, now
	if e.Node == d.Slow(now).Node {
		e.First = d.latest.First
		e.ReadLatency = d.latest.ReadLatency
	} else if d.latest.Node != "" {
		d.relapses = min(d.relapses+1, maxRelapses)
	}
	if e.Kind == Read {
		e.ReadLatency = e.Latency
	}
	d.latest = e
	d.until = now + RecoveryTime<<d.relapses
}

// HasSuspect reports whether there is more evidence against a node than a single stall leaves,
// which is at most maxGain; see suspicion.go.
func (d *Detector) HasSuspect() bool {
	return slices.ContainsFunc(d.suspicions[:], func(s suspicion) bool {
		return s.score > maxGain && bits.OnesCount32(s.partitions) >= minPartitions
	})
}
