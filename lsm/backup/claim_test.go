package backup

import (
	"strings"
	"testing"
)

func FuzzParseClaim(f *testing.F) {
	f.Add("0_7_1a2b3c4d_owner_n1_0f-a.part3", "a_1 x/y")
	f.Fuzz(func(t *testing.T, name, node string) {
		if c := parseClaim(name); c != (claim{}) && !strings.HasPrefix(name, c.String()) {
			t.Errorf("%q is parsed as %q", name, c)
		}
		own := claimOf(&Part{Node: node, Members: []string{node}, Set: 7, Instance: "0f-a"})
		if got := parseClaim(own.String()); node != "" && (got != own || got.excludes(own)) {
			t.Errorf("%q is parsed as %q", own, got)
		}
	})
}
