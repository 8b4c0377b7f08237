package status

import (
	"fmt"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// A replica can lack data in two ways. After it has started with a new disk, whole partitions are
// missing (CatchUp.Missing); see ReplicaIssues. After an outage, it has only missed some writes;
// see MissedWriteIssues. Other nodes then hold hints for it, or anti-entropy has not yet compared
// its partitions with the other replicas (CatchUp.Unverified).

// keepOthers is the advice while the data has fewer complete replicas than it should.
const keepOthers = "wait for this to finish before you stop or replace another node"

// catchUpProgress describes the progress of a node that is catching up.
func catchUpProgress(p *stats.CatchUp) string {
	text := fmt.Sprintf("%d of %s complete", p.Partitions-p.Missing,
		display.Plural(p.Partitions, "partition"))
	if p.ExpectedKeys > 0 {
		text += fmt.Sprintf(" and %s of about %s keys received", display.Count(int64(p.Keys)),
			display.Count(int64(p.ExpectedKeys)))
	}
	return fmt.Sprintf("%s (%d%%)", text, CatchUpPercent(p))
}

// CatchUpPercent returns the progress of a node that is catching up, by keys if their number is
// known and otherwise by partitions.
func CatchUpPercent(p *stats.CatchUp) int {
	if p.ExpectedKeys > 0 {
		return min(100*p.Keys/p.ExpectedKeys, 99) // not complete until the keys are verified
	}
	return 100 * (p.Partitions - p.Missing) / max(p.Partitions, 1)
}

func joinNodes(ids []ring.NodeID) string {
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = string(id)
	}
	return strings.Join(names, ", ")
}

// catchUpIssues reports that a node is missing data. isUp reports whether a node is running.
func catchUpIssues(name string, h *stats.NodeHealth,
	isUp func(ring.NodeID) bool) []Issue {
	switch {
	case h.LostPartitions > 0:
		return []Issue{{Critical, name, fmt.Sprintf("%s started with an empty disk and was "+
			"the only replica of %s", name, display.Plural(h.LostPartitions, "partition")),
			"restore the lost data with kvd restore URL --running, then restart the node to " +
				"clear this issue"}}

	case h.CatchUp.Missing > 0:
		what := fmt.Sprintf("%s is catching up, with %s", name, catchUpProgress(&h.CatchUp))
		if down := slices.DeleteFunc(slices.Clone(h.CatchUp.WaitsFor), isUp); len(down) > 0 {
			return []Issue{{Warning, name, what, fmt.Sprintf("restart %s, whose data it "+
				"needs, and do not stop or replace another node; if that data is lost, run kvd "+
				"node remove %s --dead or, without a majority of the voters, kvd node recover "+
				"--dead %s, each with --accept-loss", joinNodes(down), down[0],
				strings.ReplaceAll(joinNodes(down), " ", ""))}}
		}
		return []Issue{{Warning, name, what, keepOthers}}

	case h.Starting:
		return []Issue{{Warning, name, name + " is starting with a new disk and does not " +
			"accept writes yet", keepOthers}}
	}

	return nil
}

// isAwaited reports whether a node that is catching up needs the data of this one.
func (v *Cluster) isAwaited(id ring.NodeID) bool {
	for _, s := range v.Nodes {
		if s != nil && s.Health != nil && slices.Contains(s.Health.CatchUp.WaitsFor, id) {
			return true
		}
	}
	return false
}

// ReplicaIssues reports the nodes that are missing data.
func (v *Cluster) ReplicaIssues() (all []Issue) {
	for _, m := range v.Ring.Members {
		if v.isStalled(m.ID) {
			continue // its stalled disk is reported as the cause
		}
		if h := v.Health(m.ID); h != nil {
			all = append(all, catchUpIssues(string(m.ID), h, v.isUp)...)
			continue
		}

		// The node has reported no health of its own, but a peer may know that it is catching up.
		for _, witness := range v.Ring.Members {
			if h := v.Health(witness.ID); h != nil && slices.Contains(h.PeersCatchingUp, m.ID) {
				all = append(all, Issue{Warning, string(m.ID), fmt.Sprintf("%s is catching up, "+
					"according to %s", m.ID, witness.ID), keepOthers})
				break
			}
		}
	}

	return all
}

// MissedWriteIssues reports running nodes that may lack writes made while they were unreachable.
// The other replicas of these writes must not be wiped yet.
func (v *Cluster) MissedWriteIssues() (all []Issue) {
	hints := map[ring.NodeID]int{}
	for _, s := range v.Nodes {
		if s.Cluster == nil {
			continue
		}
		for _, m := range s.Cluster.Members {
			if m.Hints <= wire.HintsMax/2 { // peerIssues reports a larger backlog
				hints[m.ID] += m.Hints
			}
		}
	}

	for _, m := range v.Ring.Members {
		h := v.Health(m.ID)
		what := ""
		isUnverified := h != nil && h.CatchUp.Unverified > 0
		isMissingData := h != nil && h.CatchUp.Missing > 0
		switch {
		case v.Nodes[m.ID] == nil || !v.takesWrites(m.ID) || isMissingData:
			continue // reported with its cause
		case (hints[m.ID] > 0 || isUnverified) && v.lacksDiskSpace(m.ID):
			all = append(all, Issue{Warning, string(m.ID), fmt.Sprintf("%s has too little disk "+
				"space to receive the writes that it has missed", m.ID),
				"delete data, enlarge its disk, or add a node"})
			continue
		case hints[m.ID] > 0:
			what = fmt.Sprintf("%s is catching up on missed writes, with %s pending", m.ID,
				display.Plural(hints[m.ID], "hint"))
		case isUnverified:
			what = fmt.Sprintf("%s is catching up after an outage, with %d of %s checked by "+
				"anti-entropy", m.ID, h.CatchUp.Partitions-h.CatchUp.Unverified,
				display.Plural(h.CatchUp.Partitions, "partition"))
		default:
			continue
		}
		all = append(all, Issue{Warning, string(m.ID), what, keepOthers})
	}

	return all
}

// lacksDiskSpace reports whether a node refuses the values that repair sends.
func (v *Cluster) lacksDiskSpace(id ring.NodeID) bool {
	h := v.Health(id)
	return h != nil && h.LowDiskSpace
}
