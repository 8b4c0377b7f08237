package main

import (
	"fmt"
	"maps"
	"slices"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// showPlan tells what a change would do.
func (p *program) showPlan(c *ring.Change, m *wire.ClusterMembers, r moveRate) error {
	plan := m.Plan
	if isHarmless(c.Do) {
		return nil
	}
	if plan.Partitions == 0 {
		fmt.Fprintln(p.stdout, "No partitions will move.")
	} else {
		fmt.Fprintf(p.stdout, "%d of %d partitions will move, with %s to stream%s.\n",
			plan.Partitions, ring.Partitions, copies(plan.Copies, plan.Bytes),
			r.time(plan.Copies, plan.Bytes))
	}
	if len(plan.Nodes) > 0 {
		fmt.Fprintln(p.stdout)
		t := p.newTable("NODE", "GAINS", "LOSES")
		for _, id := range slices.Sorted(maps.Keys(plan.Nodes)) {
			f := plan.Nodes[id]
			t.add(nil, string(id), flow(f.In, f.BytesIn), flow(f.Out, f.BytesOut))
		}
		if err := t.flush(); err != nil {
			return err
		}
		fmt.Fprintln(p.stdout)
	}
	for _, text := range planWarnings(c, m) {
		fmt.Fprintln(p.stdout, text)
	}
	return nil
}

func flow(partitions int, bytes int64) string {
	switch {
	case partitions == 0:
		return "-"
	case bytes == 0:
		return fmt.Sprint(partitions)
	}
	return fmt.Sprintf("%d (%s)", partitions, megabytes(bytes))
}

// planWarnings are what a change costs besides time.
func planWarnings(c *ring.Change, m *wire.ClusterMembers) (all []string) {
	plan := m.Plan
	if plan.Lost > 0 {
		all = append(all, fmt.Sprintf("DATA LOSS: a majority of the replicas of %s are on dead "+
			"nodes. Writes that reached only those nodes are lost.",
			plural(plan.Lost, "partition")))
	}
	all = append(all, redundancyWarnings(plan)...)
	if plan.Fragile > 0 {
		all = append(all, fmt.Sprintf("If another node fails during rebalancing, %s will reject "+
			"QUORUM writes until that node is back.", plural(plan.Fragile, "partition")))
	}
	if plan.Crowded > 0 {
		all = append(all, fmt.Sprintf("%s will have two replicas in one zone, because the other "+
			"zones have too few nodes.", plural(plan.Crowded, "partition")))
	}
	for _, x := range m.Members {
		if x.ID == c.Node && x.Alive == "down" && !c.Dead && (c.Do == ring.Drain ||
			c.Do == ring.Remove || c.Do == ring.Replace) {
			all = append(all, fmt.Sprintf("%s is down, so its partitions will not move until it "+
				"is back. If it is permanently lost, run: kvd node remove %[1]s --dead", x.ID))
		}
	}
	if m.Paused && plan.Partitions > 0 {
		all = append(all, "Rebalancing is paused. To resume it, run: kvd node resume")
	}
	return all
}

// redundancyWarnings say how a change lowers redundancy for good.
func redundancyWarnings(plan *ring.Plan) (all []string) {
	tolerated := func(n int) string { return plural((n-1)/2, "node failure") }
	if r := plan.FewerReplicas; r != nil {
		effect := fmt.Sprintf("QUORUM will tolerate %s.", tolerated(r.To))
		if r.To == 1 {
			effect = "The loss of one disk will lose data."
		}
		all = append(all, fmt.Sprintf("LESS REDUNDANCY: %s will have fewer replicas, %d instead "+
			"of %d. %s", plural(r.Partitions, "partition"), r.To, r.From, effect))
	}
	if r := plan.FewerZones; r != nil {
		all = append(all, fmt.Sprintf("LESS REDUNDANCY: the replicas of %s will be in fewer "+
			"zones, %d instead of %d.", plural(r.Partitions, "partition"), r.To, r.From))
	}
	if r := plan.FewerVoters; r != nil {
		all = append(all, fmt.Sprintf("LESS REDUNDANCY: the cluster will have fewer voters, %d "+
			"instead of %d. Membership changes will tolerate %s among them.", r.To, r.From,
			tolerated(r.To)))
	}
	return all
}

// outcomeOf says what has been done, and how to follow what goes on.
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
	case ring.Pause:
		return "paused rebalancing; to resume it, run: kvd node resume"
	case ring.Resume:
		return "resumed rebalancing" + follow
	}
	return "canceled the unfinished partition moves" + follow
}
