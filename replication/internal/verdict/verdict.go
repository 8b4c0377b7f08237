// Package verdict ranks the nodes of a cluster as healthy, slow or silent, for clients and members
// alike. It has no clock and performs no I/O. A verdict affects only the choice of coordinators,
// read sources and leaders, and never the safety of a request.
//
// A node is silent if it does not return pings; see package roundtrip. It is slow if, for about a
// second, many of its responses take several times as long as those of every other node at the same
// kind of work. So at most one node is slow, and none is when all are overloaded. The time that its
// distance explains does not count, and neither do the requests of a few busy partitions.
//
// A node without load looks healthy. The verdict therefore outlasts its evidence by a time that
// doubles with each relapse.
package verdict

import (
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

	// A response is late if it takes slowFactor times the highest 95th percentile of the other
	// nodes, plus slowMargin, plus slowFactor round trips.
	slowFactor = 3
	slowMargin = 2 * time.Millisecond
	// A node is an outlier if one of lateShare responses is late, in at least minPartitions.
	lateShare     = 8
	minPartitions = 3
	// Above maxReference, the samples of peers may be only the ages of pending requests.
	maxReference = 150 * time.Millisecond
	// An outlier becomes slow after minStreak windows.
	minStreak = 3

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
	// IsSelf marks the observer. Its samples include no network, so they alone are no reference.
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

// Detector finds the slow node. Only ClaimUpdate is safe for concurrent use.
type Detector struct {
	nextUpdate atomic.Int64

	windows  [kinds]window
	latest   Evidence      // of the last slow node
	until    time.Duration // when that verdict ends
	relapses int

	suspendedUntil time.Duration
}

type window struct {
	began   time.Duration
	outlier Evidence
	streak  int           // the windows with that outlier, less those without
	others  time.Duration // the last known Evidence.Others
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
		d.latest, d.relapses = Evidence{}, 0
	}
	for k := range kinds {
		samples, sampled := 0, 0
		for _, n := range nodes {
			if n.IsSilent {
				n.Samples[k].reset()
			}
			size := n.Samples[k].size()
			samples, sampled = samples+size, sampled+min(size, 1)
		}
		if samples >= minSamples*sampled || now >= d.windows[k].began+maxWindow {
			d.endWindow(now, k, nodes)
		}
	}
	if isIndispensable(d.latest.Node, nodes) {
		d.until = min(d.until, now)
	}
}

// isIndispensable reports whether fewer than two nodes respond besides a peer. That peer may then
// be the only leader that all others can reach.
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

func (d *Detector) endWindow(now time.Duration, k Kind, nodes []Node) {
	w, slow := &d.windows[k], d.Slow(now)
	found, isFound := w.findOutlier(k, nodes, slow)
	for _, n := range nodes {
		// A node that has hardly responded has not disproved anything.
		if !isFound && n.Name == w.outlier.Node && n.Name != slow.Node &&
			n.Samples[k].size() >= minSamples/2 {
			w.streak = max(w.streak-1, 0)
		}
		n.Samples[k].reset()
	}
	if w.began = now; !isFound {
		return
	}
	if found.Node != w.outlier.Node || now > w.outlier.Last+2*maxWindow {
		w.streak = 0
	}
	found.Last = now
	w.outlier, w.streak = found, w.streak+1
	switch {
	case w.streak < minStreak || now < d.suspendedUntil:
	case slow.Node != "" && slow.Node != found.Node:
		// The load may have moved there, and would move again. No node is slow for a while.
		d.suspendedUntil, d.until = d.until, now
	default:
		d.Declare(now, found)
		w.streak = 0
	}
}

// Declare makes e.Node the slow node, or extends that verdict.
func (d *Detector) Declare(now time.Duration, e Evidence) {
	e.First, e.Last = now, now
	if e.Node == d.Slow(now).Node {
		e.First, e.ReadLatency = d.latest.First, d.latest.ReadLatency
	} else if d.latest.Node != "" {
		d.relapses = min(d.relapses+1, maxRelapses)
	}
	if e.Kind == Read {
		e.ReadLatency = e.Latency
	}
	d.latest, d.until = e, now+RecoveryTime<<d.relapses
}

// findOutlier returns the node that has been much slower than all others in the current window.
func (w *window) findOutlier(k Kind, nodes []Node, slow Evidence) (Evidence, bool) {
	e := Evidence{Kind: k}
	var worst Node
	for _, n := range nodes {
		if p := n.Samples[k].p95(); p > e.Latency {
			worst, e.Node, e.Latency = n, n.Name, p
		}
	}
	references := 0
	for _, n := range nodes {
		if n.Name == worst.Name {
			continue
		}
		if e.Others = max(e.Others, n.Samples[k].p95()); !n.IsSelf {
			references += n.Samples[k].size()
		}
	}
	switch {
	case worst.IsSelf && e.Others >= maxReference:
		return e, false
	case references >= minSamples/2:
		w.others = e.Others
	case worst.IsSelf && worst.Name == slow.Node && w.others > 0 &&
		slow.Last < slow.First+forgetAfter:
		e.Others = w.others // it has stopped coordinating, but still works as a replica
	default:
		return e, false
	}
	h := &worst.Samples[k]
	late, partitions := h.atLeast(slowFactor*(e.Others+worst.RoundTrip) + slowMargin)
	return e, late*lateShare >= h.size() && partitions >= minPartitions
}
