package status

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestAdviceOnZonesIsOnlyANotice(t *testing.T) {
	// Each letter is the zone of a member. "-" is no zone, and a capital letter has the weight 3.
	for zones, says := range map[string][]string{
		"------":  nil,
		"aabbcc":  nil,
		"aabbc":   nil,
		"aab":     nil,
		"Abc":     nil,
		"aaabbbC": nil,
		"aabbc-":  {"is missing for n6"},
		"-bc":     {"is missing for n1"},
		"aaa":     {`all members are in one zone ("a")`},
		"aaabbbc": {`zone "c" has only 1 of 7 members, but stores 33% of the replicas`},
		"aaaaaab": {`zone "b" has only 1 of 7 members`},
		"aaabbb-": {`zone "" has only 1 of 7 members`, "is missing for n7"},
	} {
		var members []ring.Member
		r := &wire.Ring{Replicas: 3, Level: ring.Features}
		for i, letter := range strings.Split(zones, "") {
			m := ring.Member{ID: ring.NodeID(fmt.Sprint("n", i+1)), Weight: 1,
				Zone: strings.Trim(strings.ToLower(letter), "-")}
			if letter != strings.ToLower(letter) {
				m.Weight = 3
			}
			members = append(members, m)
			r.Members = append(r.Members, wire.RingMember{ID: m.ID, Zone: m.Zone, Weight: m.Weight})
		}
		place, err := ring.NewPlacement(1, members, 3)
		if err != nil {
			t.Fatal(err)
		}
		for part := range ring.Partition(ring.Partitions) {
			var owners []int
			for i, m := range members {
				if place.Owns(m.ID, part) {
					owners = append(owners, i)
				}
			}
			r.Owners = append(r.Owners, owners)
		}
		v := &Cluster{Ring: r}
		if issues := v.zoneIssues(); len(issues) > 0 {
			t.Errorf("%s: %v", zones, issues)
		}
		notices := v.Report().Notices
		if !slices.EqualFunc(notices, says, func(n Notice, s string) bool { return strings.Contains(n.String(), s) }) {
			t.Errorf("%s: %v, want %q", zones, notices, says)
		}
	}
}
