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

// claimIssues reports a cluster that was bootstrapped in the place of another one.
func (v *Cluster) claimIssues() []Issue {
	for _, m := range v.Ring.Members {
		if h := v.Health(m.ID); h != nil && h.IsClaimed {
			return []Issue{{Critical, "", "a former cluster claims this one", h.NotReady}}
		}
	}
	return nil
}

// restoredIssues reports a cluster that was restored from copies and has not been recovered yet.
func (v *Cluster) restoredIssues() []Issue {
	var restored []ring.NodeID
	for _, m := range v.Ring.Members {
		switch h := v.Health(m.ID); {
		case h != nil && h.MixedBackups != "":
			return []Issue{{Critical, "", h.MixedBackups, h.BackupRemedy}}
		case h != nil && h.DiskIsCopy:
			restored = append(restored, m.ID)
		}
	}
	// The issue applies only if every node that responded is a copy. A copy that runs beside the
	// original cluster stops by itself, and a sole member has no peer that could reject it.
	if len(restored) == 0 || len(restored) < len(v.Nodes) || len(v.Ring.Members) == 1 {
		return nil
	}
	return []Issue{{Critical, "", fmt.Sprintf("the disks of %s were restored from copies, so "+
		"the nodes reject each other and quorum requests fail", joinNodes(restored)),
		"start all restored nodes, then run kvd node recover"}}
}

// voters returns the number of voters, those that are down, and those that have a new disk. The
// voters are the members that agree on topology changes by majority. A voter's promises are on its
// disk, so one with a new disk cannot vote.
func (v *Cluster) voters() (n int, down, newDisk []ring.NodeID) {
	if v.Members == nil {
		return 0, nil, nil
	}
	for _, m := range v.Members.Members {
		if !m.Voter {
			continue
		}
		if h := v.Health(m.ID); h != nil && h.VoteLost {
			newDisk = append(newDisk, m.ID)
		} else if !v.isUp(m.ID) {
			down = append(down, m.ID)
		}
		n++
	}
	return n, down, newDisk
}

// voterIssues reports that no majority of the voters is available to change the topology.
func (v *Cluster) voterIssues() []Issue {
	n, down, newDisk := v.voters()
	switch {
	case n == 0 || 2*(len(down)+len(newDisk)) < n:
		return nil
	case 2*len(newDisk) >= n:
		return []Issue{{Warning, "", fmt.Sprintf("the topology cannot be changed, because too "+
			"many voters lost their votes when their disks were replaced or restored (%s)",
			joinNodes(newDisk)), "run kvd node recover"}}
	}

	what := "voters " + joinNodes(down) + " do not respond"
	if len(down) == 1 {
		what = "voter " + joinNodes(down) + " does not respond"
	}
	if len(newDisk) > 0 {
		what += fmt.Sprintf(" and %s cannot vote after a disk replacement", joinNodes(newDisk))
	}
	return []Issue{{Warning, "", what + ", so the topology cannot be changed",
		recoveryAdvice(down)}}
}

// recoveryAdvice is for a cluster that lacks the voters down. They may be running, because a node
// that waits to join looks like one that is down.
func recoveryAdvice(down []ring.NodeID) string {
	return "start those that are stopped; if they or their disks are lost, run kvd node recover " +
		"--dead " + strings.ReplaceAll(joinNodes(down), " ", "") + " --accept-loss"
}

// voterChangeIssues reports a change of the voters in progress. Losing another disk before it
// completes could cost the majority.
func (v *Cluster) voterChangeIssues() (all []Issue) {
	// Without a majority the change cannot complete, and voterIssues reports that cause.
	if len(v.voterIssues()) > 0 {
		return nil
	}

	isChanging := false
	haveAllReported := true
	for _, m := range v.Ring.Members {
		h := v.Health(m.ID)
		if h == nil {
			haveAllReported = haveAllReported && v.isDeclaredDead(m.ID)
			continue
		}
		isChanging = isChanging || h.VotersChanging
		if h.VoteLost {
			all = append(all, Issue{Warning, string(m.ID), fmt.Sprintf("%s has a new disk and "+
				"cannot vote on topology changes yet", m.ID), keepOthers})
		}
	}

	// A member that has not reported its health may be the cause, and has an issue of its own.
	if len(all) == 0 && isChanging && haveAllReported {
		all = append(all, Issue{Warning, "", "the cluster is choosing its voters", keepOthers})
	}
	return all
}

// StuckMoves returns the stuck moves that the rebalance coordinator reports. If two nodes consider
// themselves the coordinator, the first one is used. A move is stuck if a node blocks it, and the
// coordinator is the member that drives the rebalance.
func (v *Cluster) StuckMoves() []stats.StuckMove {
	for _, m := range v.Ring.Members {
		if h := v.Health(m.ID); h != nil && len(h.StuckMoves) > 0 {
			return h.StuckMoves
		}
	}
	return nil
}

// stuckIssues reports the nodes that block partition moves.
func (v *Cluster) stuckIssues() (all []Issue) {
	for _, s := range v.StuckMoves() {
		all = append(all, v.StuckIssue(s))
	}
	return all
}

// StuckIssue describes a stuck move, with the engine state of the blocking node if that is known.
func (v *Cluster) StuckIssue(s stats.StuckMove) Issue {
	why := "is down"
	do := fmt.Sprintf("restart it; if it is permanently lost, run kvd node "+
		"remove %s --dead", s.Node)
	switch s.Cause {
	case stats.StuckStoreFails:
		why = "cannot read or write the data"
		do = "check its log and kvd status"
	case stats.StuckTopologyLags:
		why = "has not stored the new topology"
		do = "check its log and kvd status"
	}

	if n := v.Nodes[s.Node]; n != nil && n.EngineState() != Writable {
		why = fmt.Sprintf("%s (%s)", why, n.EngineText())
		do = n.EngineState().advice()
	} else if v.lacksDiskSpace(s.Node) {
		why = "has too little disk space"
		do = "delete data, enlarge its disk, or add a node"
	} else if peers := v.cutOffFrom(s.Node); len(peers) > 0 {
		why = "cannot be reached from " + joinNodes(peers)
		do = checkNetwork
	}
	return Issue{Warning, string(s.Node), fmt.Sprintf("the move of %s is stuck because %s %s",
		display.Plural(s.Partitions, "partition"), s.Node, why), do}
}

// watchMoves is the advice while a change of the topology makes normal progress.
const watchMoves = "wait for it to finish; kvd node watch shows the progress"

// moveIssues reports partitions that are moving or under-replicated. A normal move is reported too,
// because a healthy result tells the operator that it is safe to take down the next node.
func (v *Cluster) moveIssues() (all []Issue) {
	add := func(do, format string, args ...any) {
		all = append(all, Issue{Severity: Warning, What: fmt.Sprintf(format, args...), Do: do})
	}
	if v.Members == nil {
		if h := v.Health(v.Ring.Self); h != nil && v.MembersErr != nil {
			add("run kvd health again", "the member list could not be read (%s)",
				display.Escape(v.MembersErr.Error()))
		}
		return all
	}

	left := v.Members.Progress
	all = v.stuckIssues()
	changing := slices.IndexFunc(v.Members.Members, func(m wire.MemberState) bool {
		return m.State == "joining" || m.State == "leaving"
	})
	fewest := FewestReplicas(v.Ring)
	switch {
	case left.Partitions > 0 && v.Members.Paused:
		add("resume it with kvd node resume", "rebalancing is paused, with %s left to move",
			display.Plural(left.Partitions, "partition"))
	case left.Partitions > 0 && v.underReplicated() > 0:
		add(keepOthers, "replicas of %s are being restored, with %s left to stream",
			display.Plural(v.underReplicated(), "partition"), Copies(left.Copies, left.Bytes))
	case left.Partitions > 0:
		add(watchMoves, "the cluster is rebalancing %s, with %s left to stream",
			display.Plural(left.Partitions, "partition"), Copies(left.Copies, left.Bytes))
	case changing >= 0:
		m := v.Members.Members[changing]
		add(watchMoves, "%s is %s", m.ID, m.State)
	case fewest < v.Ring.Replicas:
		add(fmt.Sprintf("add nodes, or lower the factor with kvd node replicas %d", fewest),
			"each key is stored on %s, but the replication factor is %d",
			display.Plural(fewest, "node"),
			v.Ring.Replicas)
	}

	return all
}

// FewestReplicas returns the number of owners of the partition that has the fewest, but at most the
// replication factor.
func FewestReplicas(r *wire.Ring) int {
	n := r.Replicas
	for _, owners := range r.Owners {
		n = min(n, len(owners))
	}
	return n
}

// underReplicated counts the partitions that have fewer live replicas than are wanted.
func (v *Cluster) underReplicated() (n int) {
	isDead := make([]bool, len(v.Ring.Members))
	for i, m := range v.Ring.Members {
		isDead[i] = v.isDeclaredDead(m.ID)
	}
	for _, owners := range v.Ring.Owners {
		if len(owners) < v.Ring.Replicas ||
			slices.ContainsFunc(owners, func(i int) bool { return isDead[i] }) {
			n++
		}
	}
	return n
}
