package ring

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"kvd/replication/version"
)

// Rules say what becomes of the writes of each key. A key is in the bucket that its name begins
// with, up to the first slash; a key without a slash is in the bucket without a name. What has no
// rule keeps siblings. In words a rule is NAME=siblings, NAME=lww or NAME=linearizable, with commas
// between two; NAME=siblings>linearizable is that of a bucket on its way from one to the other.
//
// Rules are not changed once made. The zero Rules have none.
type Rules struct{ of map[string]Rule }

// Rule is that of one bucket.
type Rule struct {
	Policy version.Policy // as long as the bucket does not change
	Next   version.Policy // what it is to be; Policy if it does not change
}

// Steady is the rule of a bucket that stays as it is.
func Steady(p version.Policy) Rule { return Rule{p, p} }

// Changes reports whether the bucket is on its way to another policy. It takes nothing meanwhile.
func (r Rule) Changes() bool { return r.Policy != r.Next }

func (r Rule) String() string {
	if r.Changes() {
		return r.Policy.String() + ">" + r.Next.String()
	}
	return r.Policy.String()
}

// RulesError says what is wrong with a rule, or with the name of a bucket.
type RulesError struct{ Item, Reason string }

func (e *RulesError) Error() string {
	return fmt.Sprintf("invalid bucket %q: %s",
		e.Item, e.Reason)
}

const reasonSyntax = "must be NAME=lww, NAME=siblings or NAME=linearizable"

// ParseRules reads rules in words. The last one of a bucket counts.
func ParseRules(spec string) (Rules, error) {
	r := Rules{make(map[string]Rule)}
	for item := range strings.SplitSeq(spec, ",") {
		if item = strings.TrimSpace(item); item == "" {
			continue
		}
		name, rule, _ := strings.Cut(item, "=")
		if strings.Contains(name, "/") {
			return Rules{}, &RulesError{item, reasonSlash}
		}
		is, next, changes := strings.Cut(rule, ">")
		if !changes {
			next = is
		}
		from, isOne := version.ParsePolicy(is)
		to, isOther := version.ParsePolicy(next)
		if !isOne || !isOther {
			return Rules{}, &RulesError{item, reasonSyntax}
		}
		r.of[name] = Rule{from, to}
	}
	return r, nil
}

const reasonSlash = "a bucket name is the part of a key before the first slash, and cannot " +
	"contain a slash"

// CheckBucket refuses a name that no rule can have. It fails with a [*RulesError].
func CheckBucket(name string) error {
	isHidden := func(r rune) bool { return !unicode.IsPrint(r) || r == utf8.RuneError }
	switch {
	case strings.Contains(name, "/"):
		return &RulesError{name, reasonSlash}
	case strings.ContainsAny(name, ",="):
		return &RulesError{name, "a bucket name must not contain ',' or '='"}
	case strings.ContainsFunc(name, isHidden) || strings.TrimSpace(name) != name:
		return &RulesError{name, "a bucket name must be printable text without leading or " +
			"trailing spaces"}
	}
	return nil
}

// BucketOf returns the name of the bucket that a key is in.
func BucketOf(key []byte) []byte { return key[:max(0, bytes.IndexByte(key, '/'))] }

// Of returns what becomes of the writes of a key. ok is false if its bucket has no rule.
func (r Rules) Of(key []byte) (p version.Policy, ok bool) {
	if len(r.of) == 0 {
		return version.KeepSiblings, false
	}
	rule, ok := r.of[string(BucketOf(key))]
	if rule.Changes() {
		return version.Closed, true
	}
	return rule.Policy, ok
}

// Rule returns that of one bucket.
func (r Rules) Rule(bucket string) Rule { return r.of[bucket] }

// With returns the rules with another one for a bucket.
func (r Rules) With(bucket string, rule Rule) Rules {
	of := maps.Clone(r.of)
	if of == nil {
		of = make(map[string]Rule)
	}
	of[bucket] = rule
	return Rules{of}
}

// Buckets are the names of those that do not simply keep siblings, sorted.
func (r Rules) Buckets() (names []string) {
	for _, name := range slices.Sorted(maps.Keys(r.of)) {
		if r.of[name] != Steady(version.KeepSiblings) {
			names = append(names, name)
		}
	}
	return names
}

// WayOut says where conditions and counters can be relied on.
func (r Rules) WayOut() string {
	if Features < Linearizable {
		return errLinearizableUnsupported.Error()
	}
	for _, name := range r.Buckets() {
		if r.of[name] == Steady(version.Linearizable) {
			return fmt.Sprintf("use a key that begins with %s/, or create another such bucket "+
				"with: kvd bucket set NAME linearizable", name)
		}
	}
	return "create one with: kvd bucket set NAME linearizable"
}

// String says it in words, and the same of all that mean the same.
func (r Rules) String() string {
	var items []string
	for _, name := range r.Buckets() {
		items = append(items, name+"="+r.of[name].String())
	}
	return strings.Join(items, ",")
}

// Digest is the same for all rules that mean the same, and 0 if there are none.
func (r Rules) Digest() uint64 {
	items := r.Buckets()
	for i, name := range items {
		if rule := r.of[name]; rule != Steady(version.LastWriterWins) {
			items[i] += "=" + rule.String()
		}
	}
	if len(items) == 0 {
		return 0
	}
	return KeyHash([]byte(strings.Join(items, "/"))) // which is in no item
}
