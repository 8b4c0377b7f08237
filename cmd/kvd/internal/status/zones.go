package status

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/display"
)

// zones returns the names of the zones, and the members without one. It ignores dead members. A
// zone is a failure domain, such as a rack, and the replicas of a partition are placed in different
// zones where possible. A zone with few members can therefore get more than its share of the data;
// see smallZoneNotices.
func (v *Cluster) zones() (names, without []string) {
	for _, m := range v.Ring.Members {
		switch {
		case v.isDeclaredDead(m.ID): // ignored
		case m.Zone == "":
			without = append(without, string(m.ID))
		case !slices.Contains(names, m.Zone):
			names = append(names, m.Zone)
		}
	}
	return names, without
}

// zoneNotices returns advice on the assignment of members to zones. A cluster in which no member
// has a zone does not use zones.
func (v *Cluster) zoneNotices() []Notice {
	names, without := v.zones()
	all := v.smallZoneNotices()
	switch {
	case len(names) > 0 && len(without) > 0:
		all = append(all, Notice{
			What: "replicas may not be spread over the zones, because the zone is missing for " +
				strings.Join(without, ", "),
			Do: setZones})
	case len(names) == 1 && FewestReplicas(v.Ring) > 1:
		all = append(all, Notice{What: fmt.Sprintf("all members are in one zone (%q)", names[0]),
			Do: addZone})
	}
	return all
}

const (
	stopUsingZones = "stop using zones by running kvd node set NODE --zone '' for every node"
	addZone        = "add a node in another zone, or " + stopUsingZones
	setZones       = "run kvd node set NODE --zone ZONE for each node without a zone, or " +
		stopUsingZones
)

// zoneIssues reports partitions whose replicas are all in one zone although the cluster has
// several, so that they lack the protection that the operator has configured.
func (v *Cluster) zoneIssues() []Issue {
	names, without := v.zones()
	if len(names) < 2 {
		return nil
	}

	partitions := 0
	zones := []string(nil)
	for _, owners := range v.Ring.Owners {
		if len(owners) < 2 || v.Ring.Members[owners[0]].Zone == "" {
			continue
		}
		zone := v.Ring.Members[owners[0]].Zone
		if slices.ContainsFunc(owners, func(i int) bool { return v.Ring.Members[i].Zone != zone }) {
			continue
		}
		partitions++
		if !slices.Contains(zones, fmt.Sprintf("%q", zone)) {
			zones = append(zones, fmt.Sprintf("%q", zone))
		}
	}

	if partitions == 0 {
		return nil
	}

	do := addZone
	if len(without) > 0 {
		do = setZones
	}
	return []Issue{{Warning, "", fmt.Sprintf("all replicas of %s are in one zone (%s)",
		display.Plural(partitions, "partition"), strings.Join(zones, ", ")), do}}
}

// smallZoneNotices reports the zones that have a replica of every partition, although that is at
// least twice their share, both by weight and by the number of members. Zones whose sizes differ by
// only one member stay below that.
func (v *Cluster) smallZoneNotices() (all []Notice) {
	type size struct{ replicas, members, weight int }
	held := make([]int, len(v.Ring.Members))
	for _, owners := range v.Ring.Owners {
		for _, i := range owners {
			held[i]++
		}
	}

	total := size{}
	zones := map[string]size{}
	for i, m := range v.Ring.Members {
		if z := zones[m.Zone]; held[i] > 0 {
			zones[m.Zone] = size{z.replicas + held[i], z.members + 1, z.weight + m.Weight}
			total = size{total.replicas + held[i], total.members + 1, total.weight + m.Weight}
		}
	}

	for _, name := range slices.Sorted(maps.Keys(zones)) {
		z := zones[name]
		// The last two conditions compare fractions by cross-multiplication, as in
		// z.replicas/total.replicas >= 2*z.members/total.members.
		if z.replicas >= len(v.Ring.Owners) &&
			z.replicas*total.members >= 2*total.replicas*z.members &&
			z.replicas*total.weight >= 2*total.replicas*z.weight {
			all = append(all, Notice{What: fmt.Sprintf("zone %q has only %d of %d members, "+
				"but stores %d%% of the replicas", name, z.members, total.members,
				100*z.replicas/total.replicas),
				Do: "add nodes to that zone, or raise their weights if they are large enough"})
		}
	}
	return all
}
