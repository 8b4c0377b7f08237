package ring

import "testing"

func TestRangeIsSloppyOnlyWithinOneSloppyBucket(t *testing.T) {
	b := Settings{SloppySetting("a"): SloppyOn, SloppySetting("b"): SloppyOn}.Sloppy()
	for r, want := range map[[2]string]bool{
		{"a/", "a0"}: true, {"a/x", "a/y"}: true,
		{"a/", "a00"}: false, {"a/", "b0"}: false, {"a/", ""}: false, {"a", "a0"}: false, {"", "a0"}: false,
	} {
		lower, upper := []byte(r[0]), []byte(r[1])
		if b.HasRange(lower, upper) != want || !(SloppyBuckets{All: true}).HasRange(lower, upper) {
			t.Errorf("%q: want %v", r, want)
		}
	}
}

func TestInvalidSloppySettingsAreRefused(t *testing.T) {
	for name, value := range map[string]string{SloppyAll: "yes", SloppySetting("a"): "off",
		SloppySetting(""): SloppyOn, SloppySetting("a/b"): SloppyOn, SloppySetting(Atomic): SloppyOn} {
		topology := Topology{Buckets: WithAtomic("")}
		if topology.configure(Change{Settings: Settings{name: value}}) == nil {
			t.Errorf("%s=%s was accepted", name, value)
		}
	}
}

func TestLinearizableBucketLosesItsSloppySetting(t *testing.T) {
	closed := Topology{Buckets: "a=siblings>linearizable",
		Settings: Settings{SloppySetting("a"): SloppyOn, SloppySetting("b"): SloppyOn}}
	for _, isEmpty := range []bool{true, false} {
		if named := closed.Reopened("a", isEmpty).Settings.Sloppy().Named; named["a"] == isEmpty || !named["b"] {
			t.Errorf("empty %v: the sloppy buckets are %v", isEmpty, named)
		}
	}
}
