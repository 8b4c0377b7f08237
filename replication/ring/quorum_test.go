package ring

import (
	"slices"
	"strings"
	"testing"
)

func ids(letters string) (all []NodeID) {
	for _, c := range letters {
		all = append(all, NodeID(c))
	}
	return all
}

// In the cases of TestEnough, each pair of letters is a node and the owner for which it stores the
// write.
func TestEnough(t *testing.T) {
	for _, c := range []struct {
		from, to string
		level    Level
		holds    string
		nodes    string
		enough   bool
	}{
		{"abc", "", Quorum, "aa bb", "ab", true},
		{"abc", "", Quorum, "aa", "a", false},
		{"abc", "", All, "aa bb db ec", "abe", true}, // b responded late, and c did not respond
		{"abc", "", Quorum, "aa db da", "ad", true},
		{"abc", "", Two, "da db", "d", false}, // one node counts once
		{"a", "", Two, "aa", "a", true},       // all owners suffice
		{"abc", "abd", Quorum, "aa bb", "ab", true},
		{"abc", "abd", Quorum, "aa cc", "ac", false},
		{"abc", "abd", Quorum, "aa cc dd", "acd", true},
		{"abc", "abd", One, "cc", "c", false},
		{"a", "abc", Quorum, "aa", "a", false},
		{"a", "abc", Quorum, "aa cc", "ac", true},
		{"abc", "def", Quorum, "aa bb dd ee", "abde", true},
		{"abc", "abd", Quorum, "aa ed ec", "ae", true}, // e is the fallback replica for both
	} {
		p := &Placement{moves: map[Partition]*Ownership{}}
		p.owners[0] = ids(c.from)
		if c.to != "" {
			p.moves[0] = &Ownership{Phase: Copying, From: ids(c.from), To: ids(c.to)}
		}
		var holds []Held
		for _, pair := range strings.Fields(c.holds) {
			holds = append(holds, Held{NodeID(pair[:1]), NodeID(pair[1:])})
		}
		nodes, enough := p.IsQuorum(0, c.level, holds)
		if enough != c.enough || !slices.Equal(nodes, ids(c.nodes)) {
			t.Errorf("%+v: %v, %v", c, nodes, enough)
		}
	}
}
