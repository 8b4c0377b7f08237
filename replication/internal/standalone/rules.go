package standalone

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/replication/access"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A standalone node has bucket rules, which become those of the cluster when the node is converted.
// On a single node the policies have these meanings:
//
//   - siblings: a write with a causal context keeps the values that the context does not cover.
//   - lww (last writer wins): every write replaces all values, because the node applies writes in
//     one order.
//   - linearizable: the keys are versioned; see versions.go.
//
// The bucket named "atomic" is always linearizable, because Txn depends on its versions.

// DefaultRules are the rules of a node on which no rule has been changed.
var DefaultRules = ring.Rules{}.With(ring.Atomic, ring.Steady(version.Linearizable))

// bucketConfig holds the rules and the settings of the buckets, as the stateRecord stores them.
// They determine the form of an object and of its copy, and are therefore replaced only under
// Store.writes. Reads take no lock, and use the atomic fields.
type bucketConfig struct {
	changing sync.Mutex // held by SetRule and Configure

	rules  atomic.Pointer[ring.Rules]        // nil for DefaultRules
	caches atomic.Pointer[ring.CacheBuckets] // parsed from settings

	// Under Store.writes.
	settings    ring.Settings // immutable
	hidesExpiry bool          // see stateRecord
	watched     *bucketWatch  // detects writes to the bucket of a running SetRule; otherwise nil
}

// adopt makes the stored rules and settings take effect. The caller holds Store.writes.
func (c *bucketConfig) adopt(r stateRecord) {
	c.rules.Store(r.rules)
	c.settings = r.settings
	c.hidesExpiry = r.hidesExpiry
	c.caches.Store(new(r.settings.Caches()))
}

// policyOf returns the policy of the bucket that contains key.
func (c *bucketConfig) policyOf(key []byte) version.Policy {
	return policyUnder(c.rules.Load(), key)
}

// policyUnder is policyOf for the given rules, which are nil for DefaultRules.
func policyUnder(rules *ring.Rules, key []byte) version.Policy {
	if bytes.HasPrefix(key, versionedPrefix) {
		return version.Linearizable
	}
	if rules == nil {
		return version.KeepSiblings
	}
	policy, _ := rules.Of(key)
	return policy
}

func (c *bucketConfig) isVersioned(key []byte) bool {
	return c.policyOf(key) == version.Linearizable
}

// policy returns the policy of the bucket that contains key. A database in the legacy plain layout
// (isObjects is false; see layout.go) stores only the last write of a key.
func (s *Store) policy(key []byte) version.Policy {
	if !s.isObjects {
		return version.LastWriterWins
	}
	return s.buckets.policyOf(key)
}

// Resolve returns the values of o that the rule of its bucket keeps. A key in an lww bucket can
// have siblings from before the rule was set, and only the most recent one counts. As in a cluster,
// Resolve precedes the test for expiry, so that no superseded value reappears while the bucket is
// lww.
func (s *Store) Resolve(key []byte, o version.Object) version.Object {
	return resolveUnder(s.rulesInUse(), key, o)
}

// rulesInUse returns the argument for resolveUnder. The plain layout has no siblings to resolve.
func (s *Store) rulesInUse() *ring.Rules {
	if !s.isObjects {
		return nil
	}
	return s.buckets.rules.Load()
}

// resolveUnder is Store.Resolve for the given rules.
func resolveUnder(rules *ring.Rules, key []byte, o version.Object) version.Object {
	if len(o.Siblings) > 1 && policyUnder(rules, key) == version.LastWriterWins {
		o.Siblings = o.Siblings[:1]
	}
	return o
}

// Rules returns the bucket rules. The plain layout has none. It takes no lock, so the function of
// an Update may call it; the rules then hold until that transaction has been applied.
func (s *Store) Rules() (ring.Rules, error) {
	if !s.isObjects {
		return ring.Rules{}, nil
	}
	rules := *cmp.Or(s.buckets.rules.Load(), &DefaultRules)
	if err := s.writes.publishedErr.Load(); err != nil {
		return rules, *err
	}
	return rules, nil
}

// ErrRuleChanged means that a key has become versioned, or has ceased to be, since the caller chose
// a method by IsVersioned. Nothing was changed, and the caller must choose again.
var ErrRuleChanged = errors.New("the rule of the bucket changed during the request")

// bucketWatch detects the writes to a bucket that a concurrent checkEmpty may miss.
type bucketWatch struct {
	bucket    string
	isWritten atomic.Bool
}

// noteWrite reports a write to the watch of its bucket. The caller holds Store.writes.
func (c *bucketConfig) noteWrite(key []byte) {
	if w := c.watched; w != nil && string(ring.BucketOf(key)) == w.bucket {
		w.isWritten.Store(true)
	}
}

// watchBucket replaces the watch. Every write has then either been applied, or will be reported
// to w.
func (s *Store) watchBucket(w *bucketWatch) {
	s.writes.Lock()
	defer s.writes.Unlock()
	s.buckets.watched = w
}

// SetRule durably applies a change of the kind ring.Bucket, or refuses it with a *ring.ChangeError.
// With onlyPlan it only checks the change. Writes continue while it scans the bucket and while it
// syncs. They follow the new rule before it is durable, which is safe because they come after it in
// the WAL.
//
// A conversion to a cluster may be in any phase. Only a change to or from linearizable alters the
// form in which it copies the keys, and that change requires an empty bucket, which has no copies.
//
// That change purges the values that have expired by the time that passed returns; see Sweep.
func (s *Store) SetRule(ctx context.Context, change ring.Change, onlyPlan bool,
	passed func() int64) error {
	s.buckets.changing.Lock()
	defer s.buckets.changing.Unlock()

	w := &bucketWatch{bucket: change.Bucket}
	s.watchBucket(w)
	defer s.watchBucket(nil)

	rules, err := s.Rules()
	if err != nil {
		return err
	}

	next, err := s.nextRules(ctx, rules, change, onlyPlan, passed)
	if err != nil || onlyPlan {
		return err
	}

	if next.String() != rules.String() {
		// Only a change to or from linearizable needs an empty bucket. For any other, concurrent
		// writes are harmless, so saveRules gets an unregistered watch, which sees none.
		if rules.Rule(w.bucket).Policy != version.Linearizable &&
			next.Rule(w.bucket).Policy != version.Linearizable {
			w = new(bucketWatch)
		}
		if err := s.saveRules(ctx, next, w, change.Caller); err != nil {
			return err
		}
	}
	return Sync(s.db, lsm.Sync) // even without a change: an earlier attempt may be in doubt
}

// saveRules replaces the rules without a sync, unless w has seen a write.
func (s *Store) saveRules(ctx context.Context, rules ring.Rules, w *bucketWatch,
	caller *access.Caller) error {
	s.versions.mu.Lock()
	defer s.versions.mu.Unlock()

	s.writes.Lock()
	defer s.writes.Unlock()

	if w.isWritten.Load() {
		return &ring.ChangeError{Reason: mustBeEmpty + "a client is writing to it"}
	}

	// Readers of a linearizable bucket wait until what they have seen is durable, and other readers
	// do not. The deletions that have emptied the bucket must thus be durable before its rule
	// changes.
	if err := s.syncVersioned(); err != nil {
		return causeOf(err)
	}

	// Writes outside linearizable buckets do not update the revisions of absent keys, by which
	// clients detect that a key was created and deleted again; see absence.go. Forget all of them,
	// so that none is reused if a bucket becomes linearizable again.
	s.versions.absences = absences{}
	r := s.record()
	r.rules = &rules
	if rules.String() == DefaultRules.String() {
		r.rules = nil // older releases can write to the database again
	}
	return s.saveRecord(ctx, r, caller)
}

// recoverRules makes the given buckets of a salvaged database linearizable, without a sync. They
// have objects with versions, but the salvage has lost their rule. A bucket that also has an object
// without a version is left unchanged. It has had both kinds of rule, and a salvage can bring back
// deleted objects, so either kind may be the outdated one.
func (s *Store) recoverRules(buckets map[string]bool) error {
	rules, err := s.Rules()
	if len(buckets) == 0 || err != nil { // an unreadable record stops all writes, and must remain
		return nil
	}

	// The time 0 includes expired values. The Stamp of a value is its version, or 0 if it has none.
	it := s.IterAt(nil, nil, 0)
	for it.Next() {
		if it.Values()[0].Stamp == 0 {
			delete(buckets, string(ring.BucketOf(it.Key())))
		}
	}

	for bucket := range buckets {
		rules = rules.With(bucket, ring.Steady(version.Linearizable))
	}

	_, err = ring.CheckRules(rules.String())
	if err = errors.Join(err, it.Close()); err != nil {
		return err
	}
	return s.saveRules(context.Background(), rules, new(bucketWatch), nil)
}

// asTopology returns the topology of a cluster with one member and the given rules. Applying a
// change to it validates the change as a cluster would. It fails if the node cannot change its
// rules or settings at present. feature names the subject of the change for that error.
func (s *Store) asTopology(rules ring.Rules, feature string) (*ring.Topology, error) {
	if !s.isObjects {
		return nil, &ring.ChangeError{Reason: "the data directory has the legacy layout, which " +
			"does not support " + feature + "; migrate it with kvd adopt"}
	}

	switch topology, err := replica.LoadTopology(replica.EngineStore{DB: s.db}); {
	case err != nil:
		return nil, err
	case topology != nil: // FinishConversion was interrupted, and will reuse this topology
		return nil, &ring.ChangeError{Reason: "the node is becoming the first member of its " +
			"cluster; retry when the conversion has finished"}
	}

	// The epoch is 1, and there is one replica. The address, and the cluster ID below, are not
	// used.
	place, err := ring.NewPlacement(1, []ring.Member{{ID: nodeName, Addr: "localhost:1"}}, 1)
	if err != nil {
		return nil, err
	}

	t := ring.Bootstrap(place, 0, rules.String())
	t.Settings = s.Settings()
	return t, nil
}

// nextRules returns the rules after a change.
func (s *Store) nextRules(ctx context.Context, rules ring.Rules, change ring.Change,
	onlyPlan bool, passed func() int64) (ring.Rules, error) {
	t, err := s.asTopology(rules, "bucket rules")
	if err == nil {
		t, err = t.With(change)
	}
	// A cluster closes a bucket that changes to or from linearizable, checks that it is empty, and
	// reopens it with the new policy. This node takes those steps at once.
	switch {
	case err != nil:
		return rules, err
	case len(t.Closed()) == 0:
		return t.Rules(), nil
	case change.Bucket == ring.Atomic:
		return rules, &ring.ChangeError{Reason: "on a standalone node, the bucket " + ring.Atomic +
			" is always linearizable"}
	}
	// Reopen the bucket as if it were empty (true). checkEmpty fails the change if it is not.
	next := t.Reopened(change.Bucket, true).Rules()
	purgeUntil := passed()
	if change.PurgeExpired {
		purgeUntil = time.Now().UnixMilli()
	}
	return next, s.checkEmpty(ctx, change.Bucket, onlyPlan, purgeUntil)
}

const mustBeEmpty = "a bucket can be changed to or from linearizable only while it is empty; "

// checkEmpty returns a *ring.ChangeError if a bucket has a value that had not expired at the time
// passed. Otherwise it purges the expired ones, unless onlyPlan is set.
func (s *Store) checkEmpty(ctx context.Context, bucket string, onlyPlan bool, passed int64) error {
	now := time.Now().UnixMilli()
	check := func(key []byte, o version.Object, readErr error) error {
		switch o = s.Resolve(key, o); {
		case readErr != nil || len(o.ValuesAt(now)) > 0:
			return &ring.ChangeError{Reason: mustBeEmpty +
				fmt.Sprintf("the node has the key %.100q", key)}
		case len(o.ValuesAt(passed)) > 0:
			return &ring.ChangeError{Reason: mustBeEmpty +
				fmt.Sprintf("the node has the expired key %.100q; %s", key, wire.ExpiredKeysStay)}
		}
		return nil
	}

	hasExpired := false
	err := s.eachInBucket(bucket, func(key, object []byte) error {
		o, err := decodeValues(object, key)
		hasExpired = true
		return check(key, o, err)
	})
	if err != nil || !hasExpired || onlyPlan {
		return err
	}

	var keys [][]byte
	purge := func() error {
		defer func() { keys = nil }()
		return s.apply(ctx, exclusive, func(b *writeBatch) error {
			// The watch is for the writes of clients, which are blocked now.
			w := s.buckets.watched
			defer w.isWritten.Store(w.isWritten.Load())

			b.isDeletion = true
			for _, key := range keys {
				old, err := s.Object(key)
				if err = cmp.Or(err, check(key, old, err)); err != nil {
					return err
				}
				b.putValues(key, &old, new(version.Object))
			}
			return nil
		})
	}

	err = s.eachInBucket(bucket, func(key, _ []byte) error {
		if keys = append(keys, bytes.Clone(key)); len(keys) < SweepChunkSize {
			return nil
		}
		return purge()
	})
	if err != nil || len(keys) == 0 {
		return err
	}
	return purge()
}

// eachInBucket calls fn for the objects of a bucket, until it fails.
func (s *Store) eachInBucket(bucket string, fn func(key, object []byte) error) (err error) {
	var lower, upper []byte
	if bucket != "" { // the keys without a slash are spread over the whole key space
		lower = []byte(bucket + "/")
		upper = replica.PrefixEnd(lower)
	}

	it := s.db.NewIter(lsm.IterOptions{Lower: s.lower(lower), Upper: s.upper(upper)})
	for ok := it.First(); ok && err == nil; {
		key := it.Key()[len(objectKeyPrefix):]
		if other := ring.BucketOf(key); string(other) != bucket {
			// Skip all keys of the other bucket.
			ok = it.SeekGE(replica.PrefixEnd(s.lower(key[:len(other)+1])))
			continue
		}
		if err = fn(key, it.Value()); err == nil {
			ok = it.Next()
		}
	}

	return cmp.Or(errors.Join(it.Err(), it.Close()), err)
}
