package standalone

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/access"
	"kvd/replication/fields"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// The keys of linearizable buckets are versioned: they support conditions, counters and versions,
// as they do in a cluster (see package cas). A standalone node is a majority of one, so a change
// needs no messages and one sync. The object of such a key holds its version and one value:
//
//	'a' key   02 | version uvarint | expires, see fields.AppendExpiry | value
//
// Only a database with the object layout (Store.isObjects) has such keys. The bucket rules, which
// say whether a key is versioned, are kept in Store.conversion; see convert.go.
//
// A key under atomic/ in another format, written by a release without versioned keys, has the
// version firstVersion.
//
// Versions come from one counter for the whole node, in the order in which changes are applied.
// They therefore increase across deletions without a tombstone. As in a cluster, the high part of a
// version is called its round. The database records only the last round, not the last version:
//
//	'm' 'a'   round uvarint
//
// After each start, the first change begins a new round and records it in the same batch. A power
// failure that loses the record also loses all changes of that round. No client has seen their
// versions, because every read of these keys, except for a scan, waits until its result is durable.
const versionedFormat = 2

// firstVersion is lower than all assigned versions.
const firstVersion cas.At = 1

var versionedPrefix = []byte(ring.Atomic + "/")

// versionState serializes the changes of versioned keys, and tracks which of them are durable.
type versionState struct {
	mu   sync.Mutex // held while a change is applied
	last cas.At     // under mu: last version assigned, or the end of an earlier round
	err  error      // if set, all changes fail with it

	absences absences // under mu: the revisions of absent keys; see absence.go

	begun   atomic.Uint64 // no visible change has a later version
	applied atomic.Uint64 // changes up to this version are in the WAL
	durable atomic.Uint64 // changes up to this version are durable
}

// load resumes at the end of the last recorded round, so that the next version begins a new one.
func (vs *versionState) load(db *lsm.DB, isKnownCopy bool) {
	b, err := db.Get(replica.RoundKey)
	if errors.Is(err, lsm.ErrNotFound) {
		b = []byte{0}
		err = nil
	}
	d := fields.Decoder{Rest: b}
	round := d.Uvarint()
	if d.Reason != "" || len(d.Rest) > 0 {
		err = cmp.Or(err, fmt.Errorf("cannot decode the record of the latest key versions: %x", b))
	}
	if err == nil {
		round, err = roundOfCopy(db, round, isKnownCopy)
	}

	vs.last = cas.EndOf(round)
	vs.err = err
	for _, v := range []*atomic.Uint64{&vs.begun, &vs.applied, &vs.durable} {
		v.Store(uint64(vs.last))
	}
}

// RaiseVersions makes a salvaged database assign versions above all those that it still contains.
// This is needed because the record of the last round may have been lost. It also restores the
// rules of the buckets that have versioned objects; see recoverRules.
func RaiseVersions(db *lsm.DB) error {
	s := Open(db, Options{})
	if !s.isObjects || s.versions.err != nil {
		return s.versions.err
	}

	last := s.versions.last
	withoutRule := map[string]bool{}
	it := s.IterAt(nil, nil, 0) // all keys, even if they have expired
	for it.Next() {
		at := cas.At(it.Values()[0].Stamp)
		last = max(last, at)
		if at > 0 && !s.IsVersioned(it.Key()) {
			withoutRule[string(ring.BucketOf(it.Key()))] = true
		}
	}

	// Lost or deleted keys may have had later versions. Each start uses one round, so skip many.
	return errors.Join(it.Close(), s.recoverRules(withoutRule),
		storeRound(db, last.Round()+cas.MarginRounds))
}

// storeRound durably records the last round, even on a full disk.
func storeRound(db *lsm.DB, round uint64) error {
	var b lsm.Batch
	b.Put(replica.RoundKey, binary.AppendUvarint(nil, round))
	b.AllowWhenFull()
	return db.Apply(&b, lsm.Sync)
}

// SkipVersionsOfCopy is for a database that the caller knows to be a copy, although it may not
// record that, such as a checkpoint of version 1.2. It must precede Open.
func SkipVersionsOfCopy(db *lsm.DB) {
	if hasObjects(db) {
		new(versionState).load(db, true) // Open meets any error again
	}
}

// roundOfCopy returns the last round that the database must treat as used, given the recorded one.
// The two differ when a checkpoint or a restored backup is first opened for writing. Such a copy
// has no disk number, so assigning one records that the rounds have been skipped.
func roundOfCopy(db *lsm.DB, round uint64, isKnownCopy bool) (uint64, error) {
	origin, err := db.Hooks().Origin()
	if err != nil || !(origin.IsCopy || isKnownCopy) {
		return round, err
	}
	if hasSkipped, err := db.Hooks().HasDiskNumber(); hasSkipped || err != nil {
		return round, err
	}

	if err := cas.CheckRestore(round); err != nil {
		return round, err
	}

	// A node must start even if it cannot write. Its first change then records the round, and the
	// next start skips again.
	round = cas.RoundAfterRestore(round, origin.Taken, time.Now(), rand.Uint64())
	if storeRound(db, round) == nil {
		_, _ = db.Hooks().DiskNumber()
	}
	return round, nil
}

// skipVersions makes all later versions exceed the given one, without a sync. The promotion of a
// mirror uses it, so that versions continue above those of the mirror's source.
func (s *Store) skipVersions(ctx context.Context, above cas.At, caller *access.Caller) error {
	v := &s.versions
	v.mu.Lock()
	defer v.mu.Unlock()

	s.writes.RLock()
	defer s.writes.RUnlock()

	if err := cmp.Or(v.err, s.writes.err); err != nil || above <= v.last {
		return err
	}

	var b lsm.Batch
	b.Put(replica.RoundKey, binary.AppendUvarint(nil, above.Round()))
	b.AllowWhenFull()
	err := s.users.commitAs(caller, func() error { return s.db.ApplyContext(ctx, &b, lsm.NoSync) })
	if err != nil {
		return err
	}

	v.last = cas.EndOf(above.Round())
	v.begun.Store(uint64(v.last))
	v.applied.Store(uint64(v.last))
	return nil
}

// isDurable reports whether every change that a reader may have seen is durable.
func (vs *versionState) isDurable() bool { return vs.durable.Load() >= vs.begun.Load() }

// isDurableObject reports whether an object that was read survives a power failure. An empty object
// stands for a missing key.
func (vs *versionState) isDurableObject(object []byte) bool {
	if len(object) == 0 {
		return vs.isDurable() // any unsynced change may be its deletion
	}
	at := uint64(firstVersion)
	if object[0] == versionedFormat {
		at, _ = binary.Uvarint(object[1:])
	}
	return at <= vs.durable.Load()
}

// IsVersioned reports whether key is a versioned key.
func (s *Store) IsVersioned(key []byte) bool {
	return s.isObjects && s.buckets.isVersioned(key)
}

// hasVersionedKey reports whether w writes a versioned key. The caller holds Store.writes.
func (s *Store) hasVersionedKey(w userWrites) bool {
	if w.request != nil && w.request.Kind != wire.KindApply {
		return s.buckets.isVersioned(w.request.Key)
	}
	f := versionedKeyFinder{buckets: &s.buckets}
	w.fill(&f)
	return f.found
}

// versionedKeyFinder is a wire.Writes that only notes whether any of the keys is versioned.
type versionedKeyFinder struct {
	buckets *bucketConfig
	found   bool
}

func (f *versionedKeyFinder) Put(key, _ []byte) { f.Delete(key) }

func (f *versionedKeyFinder) Delete(key []byte) {
	f.found = f.found || f.buckets.isVersioned(key)
}

// writeBatch collects the user writes of one commit, and assigns versions to those of versioned
// keys. Its convertingBatch takes the writes of unversioned keys directly, without allocating.
type writeBatch struct {
	convertingBatch
	store    *Store
	last     cas.At    // the last version assigned; set only while versions.mu is held
	absences *absences // likewise

	// A full disk still has a reserve. Deletions may use it, and so may conditional writes whose
	// objects do not grow; see Store.addsData.
	isConditional bool // the writes depend on the values that they replace
	isDeletion    bool // the writes only remove values

	// If both are set and the cache is full, the commit fails with errCacheFull, waits for eviction
	// and is repeated; see commit.go.
	addsToCache bool // a put is in a cache bucket
	mayDelay    bool // the commit may wait for eviction, and has not done so yet
}

// next assigns the next version. If that begins a round, it adds the round's record to the batch.
func (b *writeBatch) next() cas.At {
	next := b.last + 1
	if next.Round() != b.last.Round() {
		b.b.Put(replica.RoundKey, binary.AppendUvarint(nil, next.Round()))
	}
	b.last = next
	b.store.recency.Accepted(0, next) // for eviction, all keys of the node are in partition 0
	return next
}

func (b *writeBatch) Put(key, value []byte) {
	b.write(key, nil, &version.Object{Siblings: []version.Sibling{{Value: value}}})
}

func (b *writeBatch) Delete(key []byte) { b.write(key, nil, &version.Object{}) }

// write replaces the object of key. old is as for putValues, or nil if it is unknown.
func (b *writeBatch) write(key []byte, old, next *version.Object) {
	if old == nil {
		old = &version.Object{}
	}
	if b.buckets.isVersioned(key) {
		b.absences.end(key) // the revision that the key had while it was absent ends here
		at := b.next()
		for i := range next.Siblings {
			next.Siblings[i].Stamp = version.Stamp(at)
			old = b.applyDefaultTTL(key, old, &next.Siblings[i])
		}
	}
	b.putValues(key, old, next)
}

// syncVersioned returns when every change of a versioned key that a reader may have seen is
// durable.
func (s *Store) syncVersioned() error {
	if s.versions.isDurable() {
		return nil
	}
	return s.syncAll()
}

// syncAll makes all earlier writes durable, and records that their versions are.
func (s *Store) syncAll() error {
	vs := &s.versions
	last := vs.applied.Load()
	if err := Sync(s.db, lsm.Sync); err != nil {
		return err
	}
	for {
		known := vs.durable.Load()
		if known >= last || vs.durable.CompareAndSwap(known, last) {
			return nil
		}
	}
}

// recordAt returns the state of a versioned key at time now. An earlier release may have left
// several values, of which the most recent one counts.
func recordAt(o *version.Object, now int64) cas.Record {
	values := o.ValuesAt(now)
	if len(values) == 0 {
		return cas.Record{}
	}
	v := &values[0]
	at := max(cas.At(v.Stamp), firstVersion)
	return cas.Record{At: at, Version: at, Value: v.Value, Expires: v.Expires,
		HidesExpiry: v.HidesExpiry}
}

// Change executes a read or a conditional change of a versioned key. The outcome, including a
// failed condition, is stored in r. Change returns ErrRuleChanged if the key is not versioned.
//
// A revision changes with every write of a key. Unlike a version, it also exists while the key is
// absent. For an absent key it is valid only if needsRevision is set, because assigning one takes
// the lock and memory; see absence.go.
func (s *Store) Change(ctx context.Context, key []byte, r *cas.Request, now int64,
	needsRevision bool) error {
	var m readMemory
	defer m.release()

	m.countWrite(r.Write.Value)
	old, err := s.fetch(ctx, &m, key) // warms the cache before the lock is taken
	if err != nil {
		return err
	}
	if !s.IsVersioned(key) {
		return ErrRuleChanged
	}

	// A read needs no lock, unless it must assign a revision to an absent key. It only has to wait
	// until what it has seen is durable.
	if rec := recordAt(&old, now); r.IsRead && (rec.Exists() || !needsRevision) {
		r.Change(rec, 0) // a read assigns no version, so the next one is not needed
		if rec.At > 0 && uint64(rec.At) <= s.versions.durable.Load() {
			return nil
		}
		return causeOf(s.syncVersioned())
	}

	isChanged := false
	// The isolation level ordered makes apply hold versions.mu; see commit.go.
	err = s.apply(ctx, ordered, func(to *writeBatch) error {
		if !s.IsVersioned(key) {
			return ErrRuleChanged
		}

		old, err := s.Object(key)
		if err != nil {
			return err
		}

		// Time has passed while waiting for the lock, and others may have seen the value as
		// expired.
		now := max(now, time.Now().UnixMilli())
		rec := recordAt(&old, now)
		if needsRevision && !rec.Exists() {
			r.Generation = to.absences.of(key)
		}

		var next cas.Record
		next, isChanged = r.Change(rec, to.last+1)
		if !isChanged {
			return nil
		}

		var values version.Object
		if next.Exists() {
			values.Siblings = []version.Sibling{{Value: next.Value, Expires: next.Expires}}
		}

		to.isConditional = r.Write.If != wire.Always
		to.write(key, &old, &values)
		return nil
	})

	if err != nil {
		return err
	}

	err = s.syncVersioned()
	if !isChanged {
		err = causeOf(err)
	}
	return err
}

// causeOf strips lsm.ErrInDoubt from the error of a sync. It is for a caller that has changed
// nothing, and has only waited for the changes of others.
func causeOf(err error) error {
	if all, ok := err.(interface{ Unwrap() []error }); ok {
		for _, cause := range all.Unwrap() {
			if !errors.Is(cause, lsm.ErrInDoubt) {
				return cause
			}
		}
	}
	return err
}

// appendVersioned appends the encoded object of a versioned key to dst.
func appendVersioned(dst []byte, v *version.Sibling) []byte {
	dst = binary.AppendUvarint(append(dst, versionedFormat), uint64(v.Stamp))
	return append(fields.AppendExpiry(dst, v.Expires, v.HidesExpiry), v.Value...)
}

// The next three functions serve the conversion of a standalone node to the first member of a
// cluster, which copies every object to the cluster's layout; see convert.go.

// copyVersioned adds the copy of a versioned key to b, as the Paxos record that a cluster stores.
func copyVersioned(b *lsm.Batch, key []byte, values []version.Sibling) {
	rec := recordAt(&version.Object{Siblings: values}, 0) // the time 0 keeps an expired value
	o := rec.Object()
	kv.PutUnder(b, replica.AppendDataKey(nil, ring.PartitionOf(key), nil), key, nil,
		o.AppendTo(nil))
}

// recopyVersioned copies the versioned keys again if the conversion was begun by a release that
// copied them as ordinary objects.
func (s *Store) recopyVersioned() error {
	rules, err := ring.ParseRules(ring.WithAtomic(""))
	// The check succeeds if all copies under atomic/ are Paxos records already.
	if err != nil || replica.CheckLinearizableBuckets(replica.EngineStore{DB: s.db}, rules) == nil {
		return err
	}
	it := s.IterAt(versionedPrefix, replica.PrefixEnd(versionedPrefix), 0)
	var b lsm.Batch
	for it.Next() && err == nil {
		copyVersioned(&b, it.Key(), it.Values())
		if b.Bytes() > maxPageBytes {
			err = s.db.Apply(&b, lsm.NoSync)
			b.Reset()
		}
	}
	return errors.Join(err, it.Close(), s.db.Apply(&b, lsm.Sync))
}

// promiseRounds adds a Paxos promise for the last round to b for every partition, so that the
// cluster assigns versions above those of the standalone node.
func (s *Store) promiseRounds(b *lsm.Batch) {
	promise := cas.AcceptorState{Promised: s.versions.last.Round()}
	if promise.Promised == 0 {
		return
	}
	// A stored promise begins with the ID of the disk on which it was made, which is zero here.
	noDisk := make([]byte, replica.DiskIDBytes)
	for part := range ring.Partition(ring.Partitions) {
		b.Put(replica.PromiseKey(part), promise.AppendTo(slices.Clone(noDisk)))
	}
}

// NotLinearizable returns the error for a conditional change of a key that is not versioned.
func (s *Store) NotLinearizable() error {
	if !s.isObjects {
		return fmt.Errorf("%w; this data directory has the legacy layout, which does not support "+
			"them: migrate it with kvd adopt", wire.ErrNotLinearizable)
	}
	return wire.NotLinearizableStandalone()
}
