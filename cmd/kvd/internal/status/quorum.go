package status

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// replicaTest reports whether a node is usable as a replica of a partition.
type replicaTest func(id ring.NodeID, part ring.Partition) bool

// withoutQuorum counts the partitions in which no majority of the replicas passes a test, and names
// the replicas that fail it there.
func (v *Cluster) withoutQuorum(works replicaTest) (partitions int, names string) {
	failing := map[string]bool{}
	for part, owners := range v.Ring.Owners {
		var without []string
		for _, i := range owners {
			if id := v.Ring.Members[i].ID; !works(id, ring.Partition(part)) {
				without = append(without, string(id))
			}
		}
		if 2*len(without) < len(owners) || len(owners) == 0 {
			continue
		}
		partitions++
		for _, id := range without {
			failing[id] = true
		}
	}

	return partitions, strings.Join(slices.Sorted(maps.Keys(failing)), ", ")
}

// losses returns the number of partitions whose loss no operator has accepted. A member that has
// yet to learn of a loss reports fewer.
func (v *Cluster) losses() (n int) {
	for _, m := range v.Ring.Members {
		if h := v.Health(m.ID); h != nil {
			n = max(n, h.Losses)
		}
	}
	return n
}

// lossIssues reports those partitions.
func (v *Cluster) lossIssues() []Issue {
	if v.losses() == 0 {
		return nil
	}
	// Caches continue only once the voters have recorded the new disks.
	if n, _, newDisk := v.voters(); n > 0 && 2*len(newDisk) >= n {
		issue := lossIssue(v.losses(), "sloppy", "kvd node recover")
		issue.Do = "if the disks still exist, first stop all nodes that started empty, and then " +
			"start them on those disks; " + issue.Do
		return []Issue{issue}
	}
	return []Issue{lossIssue(v.losses(), "sloppy or for a cache", "kvd node accept-loss")}
}

func lossIssue(partitions int, spared, command string) Issue {
	return Issue{Critical, "", fmt.Sprintf("a majority of the replicas of %s lost their disks, so "+
		"acknowledged writes may be gone, and requests for their keys fail unless they are %s",
		display.Plural(partitions, "partition"), spared),
		"to continue with the data that remains, run " + command}
}

// quorumIssues reports the first cause, if any, for which some partitions lack a quorum.
func (v *Cluster) quorumIssues() []Issue {
	// whole adapts a test of a whole node, whose result is the same for every partition.
	whole := func(works func(ring.NodeID) bool) replicaTest {
		return func(id ring.NodeID, _ ring.Partition) bool { return works(id) }
	}
	// The replicas of a lost partition do not count either, but waiting does not help them.
	hasLosses := v.losses() > 0
	countsOrIsLost := func(id ring.NodeID, part ring.Partition) bool {
		return hasLosses || v.countsInQuorum(id, part)
	}
	restart := "restart these nodes"
	if _, down, _ := v.voters(); len(down) > 0 && len(v.voterIssues()) > 0 {
		restart = recoveryAdvice(down)
	}
	for _, x := range []struct {
		works    replicaTest
		what, do string
	}{
		{whole(v.isUp), "too many replicas of %s are down (%s), so quorum requests for " +
			"their keys fail, unless they are sloppy, and sloppy reads may be stale", restart},
		{whole(v.takesWrites), "too many replicas of %s refuse writes (%s), so quorum writes " +
			"may fail", "fix the issue reported for each of these nodes"},
		{v.reachesQuorum(), "too many replicas of %s cannot reach each other (%s), so quorum " +
			"requests fail", checkNetwork},
		{countsOrIsLost, "too many replicas of %s are catching up or unavailable (%s), so " +
			"quorum requests may fail", "restart any node that is down, then wait"},
	} {
		if n, names := v.withoutQuorum(x.works); n > 0 {
			what := fmt.Sprintf(x.what, display.Plural(n, "partition"), names)
			return []Issue{{Critical, "", what, x.do}}
		}
	}

	return nil
}

// countsInQuorum reports whether nothing is known to keep a replica out of a quorum.
func (v *Cluster) countsInQuorum(id ring.NodeID, part ring.Partition) bool {
	h := v.Health(id)
	if h == nil {
		return v.isUp(id)
	}
	// NoQuorum is the sorted list of the partitions in which the node does not count toward a
	// quorum yet, because it is catching up.
	_, isExcluded := slices.BinarySearch(h.CatchUp.NoQuorum, part)
	return v.isUp(id) && !h.Starting && !isExcluded
}

// reachesQuorum returns a test for whether a replica is connected to a majority of the partition's
// replicas, including itself. A node that was not queried is assumed to be.
func (v *Cluster) reachesQuorum() replicaTest {
	type link struct{ from, to ring.NodeID }
	broken := map[link]bool{}
	for id, s := range v.Nodes {
		if s.Cluster == nil {
			continue
		}
		for _, m := range s.Cluster.Members {
			// m.Refuses means that m rejects the node id.
			isUnreachable := m.State == "down" || !m.Connected || m.Refuses
			if m.ID != id && isUnreachable {
				broken[link{id, m.ID}] = true
			}
		}
	}

	return func(id ring.NodeID, part ring.Partition) bool {
		reached := 0
		owners := v.Ring.Owners[part]
		for _, i := range owners {
			if other := v.Ring.Members[i].ID; v.isUp(other) && !broken[link{id, other}] {
				reached++
			}
		}
		return v.isUp(id) && 2*reached > len(owners)
	}
}

// probeIssues reports the nodes through which a quorum read failed.
func (v *Cluster) probeIssues() (all []Issue) {
	severity := Critical
	for _, err := range v.Probes {
		if err == nil {
			severity = Warning // clients can use that node
		}
	}
	for _, m := range v.Ring.Members {
		if err := v.Probes[m.ID]; err != nil && v.isUp(m.ID) && !v.isStalled(m.ID) &&
			!errors.Is(err, wire.ErrLossNotAccepted) { // lossIssues reports that
			all = append(all, Issue{severity, string(m.ID), fmt.Sprintf("a quorum read through %s "+
				"failed (%s)", m.ID, display.Escape(err.Error())), "check its log and kvd status"})
		}
	}
	return all
}

// isServingVerified reports whether there is positive evidence that all keys can be read and
// written: every node that responded has served a quorum read, unless it is down or its disk is
// stalled, and in each partition a majority of the replicas have themselves reported that they can
// read and write.
func (v *Cluster) isServingVerified() bool {
	if len(v.Probes) == 0 || len(v.probeIssues()) > 0 || len(v.clockIssues()) > 0 {
		return false
	}

	isReported := false // a member has reported whether it has its data
	for _, m := range v.Ring.Members {
		isReported = isReported || v.Health(m.ID) != nil
		// A node that is catching up needs the data of this member, which is down. Reads may then
		// miss a write that was stored only on this member and on a disk that was lost.
		if !v.isUp(m.ID) && v.isAwaited(m.ID) {
			return false
		}
	}

	n, _ := v.withoutQuorum(func(id ring.NodeID, part ring.Partition) bool {
		s := v.Nodes[id]
		if s == nil {
			return false
		}
		e := &s.Engine
		isRestoreHealthy := e.Restore.Error == "" && e.Restore.Failed == 0
		canReadAll := e.Damaged == 0 && !e.Tier.IsAway && isRestoreHealthy
		return v.takesWrites(id) && v.countsInQuorum(id, part) && canReadAll
	})
	return n == 0 && isReported
}
