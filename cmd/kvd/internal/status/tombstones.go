package status

import (
	"fmt"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/ring"
	"kvd/replication/stats"
)

// tombstones adds up the counts of the members that have responded. Each member counts only the
// partitions of which it is the first owner, so no key is counted twice.
func (v *Cluster) tombstones() (sum stats.Tombstones) {
	union := func(a, b []ring.NodeID) []ring.NodeID {
		return slices.Compact(slices.Sorted(slices.Values(slices.Concat(a, b))))
	}
	for _, s := range v.Nodes {
		if s == nil || s.Health == nil {
			continue
		}
		t := &s.Health.Tombstones
		sum.Partitions += t.Partitions
		sum.LiveKeys += t.LiveKeys
		sum.Count += t.Count
		sum.Blocked += t.Blocked
		sum.Moving = sum.Moving || t.Moving
		sum.Unreachable = union(sum.Unreachable, t.Unreachable)
		sum.Lagging = union(sum.Lagging, t.Lagging)
	}

	return sum
}

// DescribeTombstones formats the key counts of some partitions, and what the tombstones wait for. A
// tombstone is purged after a grace period, and only when no member can still have the deleted
// value.
func DescribeTombstones(t *stats.Tombstones) string {
	text := display.Plural(t.LiveKeys, "live key") + " and " + display.Plural(t.Count, "tombstone")
	if t.Partitions < ring.Partitions {
		text += fmt.Sprintf(" in %d of %d partitions", t.Partitions, ring.Partitions)
	}
	if t.Count == 0 {
		return text
	}

	var causes []string
	for _, id := range t.Unreachable {
		causes = append(causes, string(id)+" (unreachable)")
	}
	for _, id := range t.Lagging {
		causes = append(causes, string(id)+" (repair or hinted handoff)")
	}
	if t.Moving {
		causes = append(causes, "rebalancing")
	}
	if t.Blocked < t.Count {
		causes = append(causes, "the grace period")
	}
	return text + "; purging waits for " + strings.Join(causes, ", ")
}

// tombstoneAdvice extends the advice for a full disk if deleting more keys may not help.
func (s *Node) tombstoneAdvice() string {
	if s.Health == nil || s.Health.Tombstones.Count == 0 {
		return ""
	}
	return "; deleting small values frees little space until their tombstones are purged"
}
