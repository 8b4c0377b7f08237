package status

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestMixedAndLopsidedZonesAreReported(t *testing.T) {
	// Each letter is the zone of a member. "-" is no zone, and a capital letter has the weight 3.
	for zones, says := range map[string][]string{
		"------":  nil,
		"aabbcc":  nil,
		"aabbc":   nil,
		"aab":     nil,
		"Abc":     nil,
		"aaabbbC": nil,
		"aabbc-":  {"it is missing for n6"},
		"aaabbbc": {`zone "c" has only 1 of 7 members, but stores 33% of the replicas`},
		"aaaaaab": {`zone "b" has only 1 of 7 members`},
		"aaabbb-": {`zone "" has only 1 of 7 members`, "it is missing for n7"},
	} {
		var members []ring.Member
		r := new(wire.Ring)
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
		issues := (&Cluster{Ring: r}).zoneIssues()
		if !slices.EqualFunc(issues, says, func(i Issue, s string) bool { return strings.Contains(i.String(), s) }) {
			t.Errorf("%s: %v, want %q", zones, issues, says)
		}
	}
}
