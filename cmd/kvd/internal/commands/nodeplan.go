package commands

import (
	"fmt"
	"maps"
	"slices"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/status"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Before a topology change is applied, the cluster returns a ring.Plan with its effects; see
// applyChange. This file formats that plan, and the outcome of the change. The voters that it
// mentions are the members that agree on topology changes by majority.

// showPlan prints the effects of a change.
func showPlan(env *cli.Env, c *ring.Change, m *wire.ClusterMembers, r status.MoveRate) error {
	plan := m.Plan
	// Pausing and resuming are reversible and need no confirmation, so their plan is not shown.
	if isReversible(c.Do) {
		return nil
	}

	if plan.Partitions == 0 {
		fmt.Fprintln(env.Stdout, "No partitions will move.")
	} else {
		fmt.Fprintf(env.Stdout, "%d of %d partitions will move, with %s to stream%s.\n",
			plan.Partitions, ring.Partitions, status.Copies(plan.Copies, plan.Bytes),
			r.Time(plan.Copies, plan.Bytes))
	}

	if len(plan.Nodes) > 0 {
		fmt.Fprintln(env.Stdout)
		t := env.NewTable("NODE", "GAINS", "LOSES")
		for _, id := range slices.Sorted(maps.Keys(plan.Nodes)) {
			f := plan.Nodes[id]
			t.Add(nil, string(id), formatTransfer(f.In, f.BytesIn),
				formatTransfer(f.Out, f.BytesOut))
		}
		if err := t.Flush(); err != nil {
			return err
		}
		fmt.Fprintln(env.Stdout)
	}

	for _, text := range planWarnings(c, m) {
		fmt.Fprintln(env.Stdout, text)
	}
	return nil
}

// formatTransfer formats the partitions that a node gains or loses.
func formatTransfer(partitions int, bytes int64) string {
	switch {
	case partitions == 0:
		return "-"
	case bytes == 0:
		return fmt.Sprint(partitions)
	}
	return fmt.Sprintf("%d (%s)", partitions, display.Bytes(bytes))
}

// planWarnings returns the risks of a change.
func planWarnings(c *ring.Change, m *wire.ClusterMembers) (all []string) {
	plan := m.Plan
	if plan.Lost > 0 {
		all = append(all, fmt.Sprintf("DATA LOSS: a majority of the replicas of %s are on dead "+
			"nodes or lost disks. Writes that reached only those nodes are lost.",
			display.Plural(plan.Lost, "partition")))
	}

	all = append(all, redundancyWarnings(plan)...)
	if plan.Fragile > 0 {
		all = append(all, fmt.Sprintf("If another node fails during rebalancing, %s will reject "+
			"QUORUM writes until that node is back.", display.Plural(plan.Fragile, "partition")))
	}
	if plan.Crowded > 0 {
		all = append(all, fmt.Sprintf("%s will have two replicas in one zone, because the other "+
			"zones have too few nodes.", display.Plural(plan.Crowded, "partition")))
	}

	movesOffNode := c.Do == ring.Drain || c.Do == ring.Remove || c.Do == ring.Replace
	needsNode := movesOffNode && !c.Dead
	for _, x := range m.Members {
		if needsNode && x.ID == c.Node && x.Alive == "down" {
			all = append(all, fmt.Sprintf("%s is down, so its partitions will not move until it "+
				"is back. If it is permanently lost, run: kvd node remove %[1]s --dead", x.ID))
		}
	}

	if m.Paused && plan.Partitions > 0 {
		all = append(all, "Rebalancing is paused. To resume it, run: kvd node resume")
	}
	return all
}

// redundancyWarnings describes how a change permanently reduces redundancy.
func redundancyWarnings(plan *ring.Plan) (all []string) {
	// A majority of n nodes survives (n-1)/2 failures.
	tolerated := func(n int) string { return display.Plural((n-1)/2, "node failure") }
	if r := plan.FewerReplicas; r != nil {
		effect := fmt.Sprintf("QUORUM will tolerate %s.", tolerated(r.To))
		if r.To == 1 {
			effect = "The loss of one disk will lose data."
		}
		all = append(all, fmt.Sprintf("LESS REDUNDANCY: %s will have fewer replicas, %d instead "+
			"of %d. %s", display.Plural(r.Partitions, "partition"), r.To, r.From, effect))
	}

	if r := plan.FewerZones; r != nil {
		all = append(all, fmt.Sprintf("LESS REDUNDANCY: the replicas of %s will be in fewer "+
			"zones, %d instead of %d.", display.Plural(r.Partitions, "partition"), r.To, r.From))
	}

	if r := plan.FewerVoters; r != nil {
		all = append(all, fmt.Sprintf("LESS REDUNDANCY: the cluster will have fewer voters, %d "+
			"instead of %d. Membership changes will tolerate %s among them.", r.To, r.From,
			tolerated(r.To)))
	}
	return all
}

// outcomeOf describes an applied change, and how to follow the rebalance that it starts.
func outcomeOf(c *ring.Change, m *wire.ClusterMembers) string {
	follow := ""
	if m.Progress.Partitions > 0 {
		follow = "; to follow rebalancing, run: kvd node watch"
	}

	switch c.Do {
	case ring.Drain:
		return fmt.Sprintf("draining %s%s", c.Node, follow)
	case ring.Remove:
		if c.Dead {
			return fmt.Sprintf("declared %s dead%s", c.Node, follow)
		}
		return fmt.Sprintf("%s will leave the cluster when its partitions have moved%s", c.Node,
			follow)
	case ring.Replace:
		return fmt.Sprintf("replacing %s with %s%s", c.Node, c.By, follow)
	case ring.Set:
		return fmt.Sprintf("updated %s%s", c.Node, follow)
	case ring.Replicas:
		return fmt.Sprintf("set the replication factor to %d%s", m.Replicas, follow)
	case ring.Buckets:
		return fmt.Sprintf("set the bucket rules to %q", m.Buckets)
	case ring.AcceptLoss:
		return "accepted the loss; the partitions serve the data that remains"
	case ring.Pause:
		return "paused rebalancing; to resume it, run: kvd node resume"
	case ring.Resume:
		return "resumed rebalancing" + follow
	}

	return "canceled the unfinished partition moves" + follow
}
