package status

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/display"
)

// zoneIssues reports zones that fail to protect the data, or that overload some members. A cluster
// in which no member has a zone does not use zones.
func (v *Cluster) zoneIssues() []Issue {
	usesZones, without := false, []string(nil)
	for _, m := range v.Ring.Members {
		switch {
		case v.isDeclaredDead(m.ID):
		case m.Zone == "":
			without = append(without, string(m.ID))
		default:
			usesZones = true
		}
	}
	if !usesZones {
		return nil
	}
	if len(without) == 0 {
		return append(v.singleZoneIssues(), v.smallZoneIssues()...)
	}
	return append(v.smallZoneIssues(), Issue{Warning, "",
		"only some members have a zone; it is missing for " + strings.Join(without, ", "),
		"run kvd node set NODE --zone ZONE for each of them, or " + stopUsingZones})
}

const stopUsingZones = "stop using zones by running kvd node set NODE --zone '' for every node"

// singleZoneIssues reports partitions whose replicas are all in one zone.
func (v *Cluster) singleZoneIssues() []Issue {
	partitions, zones := 0, []string(nil)
	for _, owners := range v.Ring.Owners {
		if len(owners) < 2 {
			continue
		}
		zone := v.Ring.Members[owners[0]].Zone
		if slices.ContainsFunc(owners, func(i int) bool { return v.Ring.Members[i].Zone != zone }) {
			continue
		}
		if partitions++; !slices.Contains(zones, fmt.Sprintf("%q", zone)) {
			zones = append(zones, fmt.Sprintf("%q", zone))
		}
	}
	if partitions == 0 {
		return nil
	}
	return []Issue{{Warning, "", fmt.Sprintf("all replicas of %s are in one zone (%s)",
		display.Plural(partitions, "partition"), strings.Join(zones, ", ")),
		"add a node in another zone, or " + stopUsingZones}}
}

// smallZoneIssues reports the zones that have a replica of every partition, although that is at
// least twice their share, both by weight and by the number of members. Zones whose sizes differ by
// only one member stay below that.
func (v *Cluster) smallZoneIssues() (all []Issue) {
	type size struct{ replicas, members, weight int }
	held := make([]int, len(v.Ring.Members))
	for _, owners := range v.Ring.Owners {
		for _, i := range owners {
			held[i]++
		}
	}
	total, zones := size{}, map[string]size{}
	for i, m := range v.Ring.Members {
		if z := zones[m.Zone]; held[i] > 0 {
			zones[m.Zone] = size{z.replicas + held[i], z.members + 1, z.weight + m.Weight}
			total = size{total.replicas + held[i], total.members + 1, total.weight + m.Weight}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(zones)) {
		z := zones[name]
		if z.replicas >= len(v.Ring.Owners) &&
			z.replicas*total.members >= 2*total.replicas*z.members &&
			z.replicas*total.weight >= 2*total.replicas*z.weight {
			all = append(all, Issue{Warning, "", fmt.Sprintf("zone %q has only %d of %d members, "+
				"but stores %d%% of the replicas", name, z.members, total.members,
				100*z.replicas/total.replicas),
				"add nodes to that zone, or raise their weights if they are large enough"})
		}
	}
	return all
}
