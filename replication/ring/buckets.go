package ring

import (
	"slices"
	"strings"

	"kvd/replication/version"
)

// MaxBucketsBytes bounds the rules of buckets in words. They travel with each topology, which nodes
// send each other at each step of a move: no more of it than what it says of the partitions.
const MaxBucketsBytes = 4096

// Atomic is the bucket in which a cluster has conditions and counters from its first moment on.
const Atomic = "atomic"

// WithAtomic adds its rule to those that a cluster is founded with, unless they say something else.
func WithAtomic(spec string) string {
	rules, err := ParseRules(spec)
	_, isNamed := rules.Of([]byte(Atomic + "/"))
	if err != nil || isNamed || Features < Linearizable {
		return spec
	}
	return strings.TrimPrefix(spec+","+Atomic+"=linearizable", ",")
}

// Rules returns what becomes of the writes of each key. A program may have founded the cluster with
// words of its own, which say nothing here.
func (t *Topology) Rules() Rules {
	r, _ := ParseRules(t.Buckets)
	return r
}

// CheckRules refuses rules that a cluster cannot be founded with, or be given.
func CheckRules(spec string) (Rules, error) {
	r, err := ParseRules(spec)
	if err != nil {
		return r, refusef("%v", err)
	}
	for _, name := range r.Buckets() {
		switch rule := r.Rule(name); {
		case rule.Changes():
			return r, refusef("bucket %q: %v is not a valid initial rule", name, rule)
		case involvesLinearizable(rule) && Features < Linearizable:
			return r, errLinearizableUnsupported
		}
	}
	return r, checkLength(spec)
}

var errLinearizableUnsupported = refusef("this version does not support linearizable buckets")

func checkLength(spec string) error {
	if n := len(spec); n > MaxBucketsBytes {
		return refusef("the bucket rules take %d bytes, more than the limit of %d; use fewer "+
			"buckets by giving keys with the same rule a common prefix", n, MaxBucketsBytes)
	}
	return nil
}

// setRules changes what becomes of concurrent writes of all buckets but the linearizable ones, which
// change one by one. For a moment some nodes drop values that others keep, which is what the one
// rule or the other does anyway.
func (t *Topology) setRules(c Change) error {
	want, err := CheckRules(c.Buckets)
	if err != nil {
		return err
	}
	items, have := []string{c.Buckets}, t.Rules()
	for _, name := range have.Buckets() {
		if r := have.Rule(name); involvesLinearizable(r) && want.Rule(name) != r {
			if _, isNamed := want.Of([]byte(name + "/")); isNamed {
				return refuseRule(name, want.Rule(name))
			}
			items = append(items, name+"="+r.String())
		}
	}
	for _, name := range want.Buckets() {
		if r := want.Rule(name); involvesLinearizable(r) && have.Rule(name) != r {
			return refuseRule(name, r)
		}
	}
	t.Buckets = strings.Join(slices.DeleteFunc(items, func(s string) bool { return s == "" }), ",")
	return checkLength(t.Buckets)
}

// involvesLinearizable reports whether a rule is that of a bucket which only an empty one can get or lose.
func involvesLinearizable(r Rule) bool {
	return r.Policy == version.Linearizable || r.Next == version.Linearizable
}

func refuseRule(name string, r Rule) error {
	return refusef("a change to or from linearizable needs its own command: kvd bucket set %q %v",
		name, r)
}

// setRule changes what becomes of the writes of one bucket. If it becomes linearizable, or stops to
// be, it is closed first, until somebody has made sure that it is empty: see [Topology.Reopened].
func (t *Topology) setRule(c Change) error {
	if err := CheckBucket(c.Bucket); err != nil {
		return refusef("%v", err)
	}
	next, ok := version.ParsePolicy(c.Rule)
	if !ok {
		return refusef("invalid bucket rule %q: must be siblings, lww or linearizable", c.Rule)
	}
	b, err := ParseRules(t.Buckets)
	r := b.Rule(c.Bucket)
	switch {
	case err != nil:
		return refusef("the bucket rules of this cluster are defined by the program that embeds " +
			"it and cannot be changed")
	case next == version.Linearizable && Features < Linearizable:
		return errLinearizableUnsupported
	case r.Changes():
		return refusef("bucket %q is being changed from %v to %v; try again shortly",
			c.Bucket, r.Policy, r.Next)
	case r.Policy == next:
		return nil
	}
	if r.Next = next; !involvesLinearizable(r) {
		r = Steady(next)
	}
	if next == version.Linearizable {
		t.Level = max(t.Level, Linearizable)
	}
	t.Buckets = b.With(c.Bucket, r).String()
	return checkLength(t.Buckets)
}

// Closed returns the buckets that are closed, because they are to change as soon as somebody has
// made sure that they are empty.
func (t *Topology) Closed() (names []string) {
	if !strings.Contains(t.Buckets, ">") {
		return nil
	}
	b := t.Rules()
	return slices.DeleteFunc(b.Buckets(), func(name string) bool { return !b.Rule(name).Changes() })
}

// Reopened returns the topology in which a closed bucket has its next policy if it is empty, else
// the one that it had.
func (t *Topology) Reopened(name string, isEmpty bool) *Topology {
	b := t.Rules()
	r := b.Rule(name)
	if !r.Changes() {
		return t
	}
	if !isEmpty {
		r.Next = r.Policy
	}
	next := t.next()
	next.Buckets = b.With(name, Steady(r.Next)).String()
	return next
}
