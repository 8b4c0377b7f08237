package server

import (
	"strings"
	"testing"
)

// Equivalent bucket rules have the same digest however they are written, so that nodes with such
// rules form one cluster.
func TestEquivalentBucketRulesHaveOneDigest(t *testing.T) {
	if _, err := rulesDigest("a/b=lww"); err == nil {
		t.Error("no key is in the bucket a/b")
	}
	digest := func(list string) uint64 {
		d, err := rulesDigest(list)
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	if d := digest(""); d != 0 || digest("a=siblings") != 0 {
		t.Errorf("siblings everywhere: %x, and %x", d, digest("a=siblings"))
	}
	if digest("a=lww,b=lww") != digest("b=lww, c=siblings, a=lww") {
		t.Error("the order changes what it means")
	}
	if digest("a=lww") == digest("b=lww") || digest("a=lww") == digest("a=lww,b=lww") {
		t.Error("two that differ are taken for the same")
	}
}

func TestParseJoin(t *testing.T) {
	addrs, _, err := parseJoin("10.0.0.1:7400, [::1]:7401,db.example:7400")
	if err != nil || strings.Join(addrs, " ") != "10.0.0.1:7400 [::1]:7401 db.example:7400" {
		t.Errorf("%q, %v", addrs, err)
	}
	for _, join := range []string{"10.0.0.1", "10.0.0.1:7400,", ":7400", "a:99999", "n4.invite"} {
		if addrs, _, err := parseJoin(join); !isConfigError(err) {
			t.Errorf("%q is taken for %q: %v", join, addrs, err)
		}
	}
}
