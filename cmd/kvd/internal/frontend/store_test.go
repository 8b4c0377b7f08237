package frontend

import (
	"errors"
	"testing"
)

func TestErrorText(t *testing.T) {
	for text, want := range map[string]string{
		"node: replication: context: too short": "context: too short",
		"outcome unknown: lsm: disk full":       "outcome unknown: disk full",
		"standalone node: it has one replica":   "standalone node: it has one replica",
	} {
		if got := ErrorText(errors.New(text)); got != want {
			t.Errorf("%q became %q, want %q", text, got, want)
		}
	}
}

func TestPrefixEnd(t *testing.T) {
	for prefix, want := range map[string]string{
		"a": "b", "az": "a{", "a\xff": "b", "\xff\xff": "", "": "", "a/": "a0",
	} {
		if got := string(PrefixEnd([]byte(prefix))); got != want {
			t.Errorf("after all of %q comes %q, want %q", prefix, got, want)
		}
	}
}
