package main

import (
	"fmt"
	"slices"

	"kvd/replication"
	"kvd/replication/wire"
)

// restoredTroubles says that the cluster was restored from copies and serves nothing yet.
func (v *clusterView) restoredTroubles() []trouble {
	var restored []replication.NodeID
	for _, m := range v.ring.Members {
		if h := v.health(m.ID); h != nil && h.DiskIsCopy {
			restored = append(restored, m.ID)
		}
	}
	// A copy beside the original cluster stops by itself, and a sole member has no peer to reject.
	if len(restored) == 0 || len(restored) < len(v.nodes) || len(v.ring.Members) == 1 {
		return nil
	}
	return []trouble{{critical, "", fmt.Sprintf("the disks of %s were restored from copies, so "+
		"the nodes reject each other and quorum requests fail", joinNodes(restored)),
		"start all restored nodes, then run kvd node recover"}}
}

// voters returns the number of voters, those that do not answer, and those with a new disk.
func (v *clusterView) voters() (n int, down, newDisk []replication.NodeID) {
	if v.members == nil {
		return 0, nil, nil
	}
	for _, m := range v.members.Members {
		if !m.Voter {
			continue
		}
		if h := v.health(m.ID); h != nil && h.VoteLost {
			newDisk = append(newDisk, m.ID)
		} else if !v.isUp(m.ID) {
			down = append(down, m.ID)
		}
		n++
	}
	return n, down, newDisk
}

// voterTroubles says that no majority of the voters is left to change the topology.
func (v *clusterView) voterTroubles() []trouble {
	n, down, newDisk := v.voters()
	switch {
	case n == 0 || 2*(len(down)+len(newDisk)) < n:
		return nil
	case 2*len(newDisk) >= n:
		return []trouble{{warning, "", fmt.Sprintf("the topology cannot be changed, because too "+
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
	return []trouble{{warning, "", what + ", so the topology cannot be changed",
		"restart the voters; if they are permanently lost, use kvd node recover"}}
}

// voterChangeTroubles says that the voters are being changed. Losing one more disk before that ends
// could cost the majority.
func (v *clusterView) voterChangeTroubles() (all []trouble) {
	if len(v.voterTroubles()) > 0 {
		return nil
	}
	isChanging, haveAllReported := false, true
	for _, m := range v.ring.Members {
		h := v.health(m.ID)
		if h == nil {
			haveAllReported = haveAllReported && v.isGivenUp(m.ID)
			continue
		}
		isChanging = isChanging || h.VotersChanging
		if h.VoteLost {
			all = append(all, trouble{warning, string(m.ID), fmt.Sprintf("%s has a new disk and "+
				"cannot vote on topology changes yet", m.ID), keepOthers})
		}
	}
	// With a member of a version that does not vote, the first voters are never agreed on.
	if len(all) == 0 && isChanging && haveAllReported {
		all = append(all, trouble{warning, "", "the cluster is choosing its voters", keepOthers})
	}
	return all
}

// stuckMoves returns the report of the node that coordinates rebalancing. Two nodes can take
// themselves for that; the first one counts.
func (v *clusterView) stuckMoves() []replication.StuckMove {
	for _, m := range v.ring.Members {
		if h := v.health(m.ID); h != nil && len(h.StuckMoves) > 0 {
			return h.StuckMoves
		}
	}
	return nil
}

// stuckTroubles name the nodes that keep partitions from moving.
func (v *clusterView) stuckTroubles() (all []trouble) {
	for _, s := range v.stuckMoves() {
		all = append(all, v.stuckTrouble(s))
	}
	return all
}

func (v *clusterView) stuckTrouble(s replication.StuckMove) trouble {
	why, do := "is down", fmt.Sprintf("restart it; if it is permanently lost, run kvd node "+
		"remove %s --dead", s.Node)
	switch s.Cause {
	case replication.StuckStoreFails:
		why, do = "cannot read or write the data", "check its log and kvd status"
	case replication.StuckTopologyLags:
		why, do = "has not stored the new topology", "check its log and kvd status"
	}
	if status := v.nodes[s.Node]; status != nil && status.Engine.State != "healthy" {
		why += fmt.Sprintf(" (%s)", engineState(status.Engine.State))
		do = mendWrites(status.Engine.State)
	}
	return trouble{warning, string(s.Node), fmt.Sprintf("the move of %s is stuck because %s %s",
		plural(s.Partitions, "partition"), s.Node, why), do}
}

// watchMoves is the advice while a change of the topology makes normal progress.
const watchMoves = "wait for it to finish; kvd node watch shows the progress"

// moveTroubles are about partitions that are not yet where they belong. An orderly move is reported
// too, because a healthy result tells the operator that the next node may be taken.
func (v *clusterView) moveTroubles() (all []trouble) {
	add := func(do, format string, args ...any) {
		all = append(all, trouble{Severity: warning, What: fmt.Sprintf(format, args...), Do: do})
	}
	if v.members == nil {
		if h := v.health(v.ring.Self); h != nil && v.membersErr != nil {
			add("run kvd health again", "the member list could not be read (%s)",
				harmless(v.membersErr.Error()))
		}
		return all
	}
	left, all := v.members.Progress, v.stuckTroubles()
	changing := slices.IndexFunc(v.members.Members, func(m wire.MemberState) bool {
		return m.State == "joining" || m.State == "leaving"
	})
	least := v.ring.Replicas
	for _, owners := range v.ring.Owners {
		least = min(least, len(owners))
	}
	switch {
	case left.Partitions > 0 && v.members.Paused:
		add("resume it with kvd node resume", "rebalancing is paused, with %s left to move",
			plural(left.Partitions, "partition"))
	case left.Partitions > 0 && v.underReplicated() > 0:
		add(keepOthers, "replicas of %s are being restored, with %s left to stream",
			plural(v.underReplicated(), "partition"), copies(left.Copies, left.Bytes))
	case left.Partitions > 0:
		add(watchMoves, "the cluster is rebalancing %s, with %s left to stream",
			plural(left.Partitions, "partition"), copies(left.Copies, left.Bytes))
	case changing >= 0:
		m := v.members.Members[changing]
		add(watchMoves, "%s is %s", m.ID, m.State)
	case least < v.ring.Replicas:
		add(fmt.Sprintf("add nodes, or lower the factor with kvd node replicas %d", least),
			"each key is stored on %s, but the replication factor is %d", plural(least, "node"),
			v.ring.Replicas)
	}
	return all
}

// underReplicated counts the partitions that have fewer live replicas than are wanted.
func (v *clusterView) underReplicated() (n int) {
	isDead := make([]bool, len(v.ring.Members))
	for i, m := range v.ring.Members {
		isDead[i] = v.isGivenUp(m.ID)
	}
	for _, owners := range v.ring.Owners {
		if len(owners) < v.ring.Replicas ||
			slices.ContainsFunc(owners, func(i int) bool { return isDead[i] }) {
			n++
		}
	}
	return n
}
