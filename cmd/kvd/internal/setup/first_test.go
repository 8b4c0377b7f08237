package setup

import (
	"testing"

	"kvd/replication/wire"
)

func TestFirstMemberGetsAZone(t *testing.T) {
	cluster := []wire.MemberState{{ID: "n1", Zone: "a"}, {ID: "n2", Zone: "b"}}
	for name, c := range map[string]struct {
		zone                 string
		members              int
		isChanged, isRefused bool
	}{
		"a standalone node":  {"a", 0, true, false},
		"the only member":    {"c", 1, true, false},
		"no flag":            {"", 2, false, false},
		"a repeated command": {"a", 2, false, false},
		"data would move":    {"c", 2, false, true},
		"an invalid name":    {"rack 1", 0, false, true},
	} {
		change, err := zoneChange(c.zone, "n1", wire.ClusterMembers{Members: cluster[:c.members]})
		if (change != nil) != c.isChanged || (err != nil) != c.isRefused {
			t.Errorf("%s: %+v, %v", name, change, err)
		}
	}
}
