package standalone

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// A standalone node has bucket rules, which become those of the cluster when the node is converted.
// On a single node the policies have these meanings:
//
//   - siblings: a write with a causal context keeps the values that the context does not cover.
//   - lww: every write replaces all values, because the node applies writes in one order.
//   - linearizable: the keys are versioned; see versions.go.
//
// The bucket atomic is always linearizable, because Txn depends on its versions. The rules are
// stored in the stateRecord.

// DefaultRules are the rules of a node on which no rule has been changed.
var DefaultRules = ring.Rules{}.With(ring.Atomic, ring.Steady(version.Linearizable))

// policyOf returns the policy of the bucket that contains key.
func (g *conversion) policyOf(key []byte) version.Policy {
	if bytes.HasPrefix(key, versionedPrefix) {
		return version.Linearizable
	}
	rules := g.rules.Load()
	if rules == nil {
		return version.KeepSiblings
	}
	policy, _ := rules.Of(key)
	return policy
}

func (g *conversion) isVersioned(key []byte) bool { return g.policyOf(key) == version.Linearizable }

// Policy returns the policy of the bucket that contains key. The plain layout stores only the last
// write of a key.
func (s *Store) Policy(key []byte) version.Policy {
	if !s.isObjects {
		return version.LastWriterWins
	}
	return s.conversion.policyOf(key)
}

// Visible returns those of the unexpired values of a key that a read returns. A key in an lww
// bucket can have siblings from before the rule was set, and only the most recent one counts.
func (s *Store) Visible(key []byte, values []version.Sibling) []version.Sibling {
	if len(values) > 1 && s.Policy(key) == version.LastWriterWins {
		return values[:1]
	}
	return values
}

// Rules returns the bucket rules. The plain layout has none.
func (s *Store) Rules() (ring.Rules, error) {
	s.conversion.mu.RLock()
	defer s.conversion.mu.RUnlock()
	return s.rulesLocked()
}

func (s *Store) rulesLocked() (ring.Rules, error) {
	if !s.isObjects {
		return ring.Rules{}, nil
	}
	return *cmp.Or(s.conversion.rules.Load(), &DefaultRules), s.conversion.err
}

// CheckRule returns the error with which SetRule would refuse a change, without changing anything.
func (s *Store) CheckRule(change ring.Change) error {
	rules, err := s.Rules()
	if err == nil {
		_, err = s.nextRules(rules, change)
	}
	return err
}

// SetRule durably applies a change of the kind ring.Bucket, or refuses it with a *ring.ChangeError.
// The caller must exclude all concurrent writes except transactions and sweeps, because the others
// choose their path by the policy before they take a lock.
//
// A conversion in any phase is unaffected. Only a change to or from linearizable alters the form of
// the copies, and that requires an empty bucket, which has no copies.
func (s *Store) SetRule(ctx context.Context, change ring.Change) error {
	g := &s.conversion
	s.versions.mu.Lock()
	defer s.versions.mu.Unlock()
	g.mu.Lock()
	defer g.mu.Unlock()
	rules, err := s.rulesLocked()
	if err != nil {
		return err
	}
	next, err := s.nextRules(rules, change)
	if err != nil {
		return err
	}
	if next.String() == rules.String() {
		return Sync(s.db, lsm.Sync) // an earlier attempt may be in doubt
	}
	s.versions.absences = absences{} // writes outside linearizable buckets do not end an absence
	r := g.record()
	if r.rules = &next; next.String() == DefaultRules.String() {
		r.rules = nil // older releases can write to the database again
	}
	var b lsm.Batch
	r.saveTo(&b)
	switch err = s.db.ApplyContext(ctx, &b, lsm.Sync); {
	case err == nil:
		g.rules.Store(r.rules)
	case errors.Is(err, lsm.ErrInDoubt): // later writes must follow the rules that the database has
		g.read(s.db)
	}
	return err
}

// nextRules returns the rules after a change. It applies the change to the topology of a cluster
// with one member, so that the checks are those of a cluster.
func (s *Store) nextRules(rules ring.Rules, change ring.Change) (ring.Rules, error) {
	if !s.isObjects {
		return rules, &ring.ChangeError{Reason: "the data directory has the legacy layout, which " +
			"does not support bucket rules; migrate it with kvd adopt"}
	}
	place, err := ring.NewPlacement(1, []ring.Member{{ID: Name, Addr: "localhost:1"}}, 1)
	if err != nil {
		return rules, err
	}
	t, err := ring.Found(place, 0, rules.String()).With(change)
	switch {
	case err != nil:
		return rules, err
	case len(t.Closed()) == 0:
		return t.Rules(), nil
	case change.Bucket == ring.Atomic:
		return rules, &ring.ChangeError{Reason: "on a standalone node, the bucket " + ring.Atomic +
			" is always linearizable"}
	}
	return t.Reopened(change.Bucket, true).Rules(), s.checkEmpty(change.Bucket)
}

// checkEmpty returns a *ring.ChangeError if a bucket has an object. As in a cluster, an expired
// value counts until it is purged.
func (s *Store) checkEmpty(bucket string) error {
	var lower, upper []byte
	if bucket != "" { // the keys without a slash are spread over the whole key space
		lower = []byte(bucket + "/")
		upper = replica.PrefixEnd(lower)
	}
	it := s.db.NewIter(lsm.IterOptions{Lower: s.lower(lower), Upper: s.upper(upper)})
	var refusal error
	for ok := it.First(); ok; {
		key := it.Key()[len(objectKeyPrefix):]
		if other := ring.BucketOf(key); string(other) != bucket {
			ok = it.SeekGE(replica.PrefixEnd(s.lower(key[:len(other)+1])))
			continue
		}
		reason := fmt.Sprintf("a bucket can be changed to or from linearizable only while it is "+
			"empty; the node has the key %.100q", key)
		o, err := decodeValues(it.Value(), key)
		if err == nil && len(o.ValuesAt(time.Now().UnixMilli())) == 0 {
			reason += ", which has expired and will be purged in a few minutes"
		}
		refusal = &ring.ChangeError{Reason: reason}
		break
	}
	return cmp.Or(errors.Join(it.Err(), it.Close()), refusal)
}
