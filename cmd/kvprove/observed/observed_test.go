package observed

import (
	"strings"
	"testing"
)

func TestCheckRead(t *testing.T) {
	for _, c := range []struct {
		writes, read      string // "-" is a delete, and "?" marks an unknown outcome
		inSiblings, inLWW bool   // whether the read is right
	}{
		{"", "", true, true},
		{"a b", "b", true, true},
		{"a b", "a", false, false},
		{"a b", "b a", false, false},
		{"a b", "", false, false},
		{"a -", "a", false, false},
		{"a b?", "a", true, true},
		{"a b?", "b", true, true},
		{"a -?", "", true, true},
		{"a? b", "a", false, false},
		{"a? b", "b a", true, false},
		{"-? b", "", false, false},
		{"a? -", "a", true, false},
	} {
		for hasSiblings, isRight := range map[bool]bool{true: c.inSiblings, false: c.inLWW} {
			k := Key{HasSiblings: hasSiblings}
			for _, w := range strings.Fields(c.writes) {
				if value := strings.Trim(w, "-?"); strings.HasSuffix(w, "?") {
					k.Unknown(value)
				} else {
					k.Acknowledged(value)
				}
			}
			if err := k.CheckRead(strings.Fields(c.read)); (err == nil) != isRight {
				t.Errorf("%+v, with siblings %v: %v", c, hasSiblings, err)
			}
		}
	}
}
