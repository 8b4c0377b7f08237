package status

import (
	"fmt"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Each member measures the latency of its peers. If it finds one much slower than the others, it
// reports a wire.Slowness for that peer in its ring, which this file calls evidence. The evidence
// says how slow the peer is, for how long it has been slow, and how long ago that was last
// observed.

// A slow node is a warning only if it meets all of these thresholds. Scripts wait until there is no
// warning, and a cluster can work indefinitely with one disk that is somewhat slower.
const (
	minSlowDuration = time.Minute
	minSlowLatency  = time.Second // from here on, a member regards its own disk as hung
	// Under a light load, a member renews its evidence only about every 15 seconds.
	maxEvidenceAge = 20 * time.Second
)

// isSevere reports whether the evidence justifies a warning instead of a notice.
func isSevere(s *wire.Slowness) bool {
	return s.ForSeconds >= minSlowDuration.Seconds() && s.AgoSeconds <= maxEvidenceAge.Seconds() &&
		s.LatencySeconds >= minSlowLatency.Seconds()
}

// slowNodes returns either one warning or one notice for each node that a member reports as slow.
// It omits nodes that are down or have a stalled disk, because another issue names that cause.
func (v *Cluster) slowNodes() (warnings []Issue, notices []Notice) {
	const do = "check its disk, CPU and network"
	format := func(seconds float64) string {
		return display.Duration(time.Duration(seconds * float64(time.Second)))
	}
	for _, m := range v.Ring.Members {
		s, observer := v.slowness(m.ID)
		if s == nil || !v.isUp(m.ID) || v.isStalled(m.ID) {
			continue
		}
		name := string(m.ID)
		what := fmt.Sprintf("%s are slow (p95 of %s, against %s on other nodes, observed by %s "+
			"for %.0fs until %.0fs ago)", display.Escape(s.Work), format(s.LatencySeconds),
			format(s.OthersSeconds), observer, max(s.ForSeconds, 1), s.AgoSeconds)
		if isSevere(s) {
			warnings = append(warnings, Issue{Warning, name, "on " + name + ", " + what, do})
		} else {
			notices = append(notices, Notice{[]string{name}, what, "if this continues, " + do})
		}
	}

	return warnings, notices
}

// slowness returns the evidence that a node is slow, or nil, and the member that reports it. It
// prefers severe evidence, and otherwise the most recent.
func (v *Cluster) slowness(id ring.NodeID) (latest *wire.Slowness, observer ring.NodeID) {
	for _, o := range v.Ring.Members {
		s := v.Nodes[o.ID]
		if s == nil || s.Cluster == nil {
			continue
		}

		for _, m := range s.Cluster.Members {
			switch {
			case m.ID != id || m.Slow == nil: // no evidence about this node
			case isSevere(m.Slow):
				return m.Slow, o.ID
			case latest == nil || m.Slow.AgoSeconds < latest.AgoSeconds:
				latest = m.Slow
				observer = o.ID
			}
		}
	}

	return latest, observer
}
