package standalone

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/cas"
	"kvd/replication/fields"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Keys that begin with atomic/ have conditions, counters and versions at a node by itself as they
// have in a cluster that begins: see package cas. The node is a majority of one, so a change takes
// no message and one sync. The object of such a key has its version and one value:
//
//	'a' key   02 | version uvarint | expires uvarint | value
//
// Pairs that were written as others are, by versions of kvd that had no such keys, count as values
// of firstVersion.
//
// Versions are given out for the whole node, in the order in which changes are applied. So they
// rise across deletions without a trace of the deleted. The database has the last round of them:
//
//	'm' 'a'   round uvarint
//
// Each life of the node begins another round with its first change, and notes it in the batch of
// that. If a power cut takes the note, it takes all changes of the round. Nobody has seen them:
// what is told of these keys is durable, but for scans.
const versionedFormat = 2

// firstVersion is below all that are given out.
const firstVersion cas.At = 1

var versionedPrefix = []byte(ring.Atomic + "/")

// versionState is that of the changes of registers.
type versionState struct {
	mu   sync.Mutex // held while they are applied
	last cas.At     // under mu: the version given out last, or the end of an earlier round
	err  error      // why there are no changes

	absences absences // under mu

	begun   atomic.Uint64 // no change is visible that has a later version
	applied atomic.Uint64 // the changes up to this version are in the log, as all are that one sees
	durable atomic.Uint64 // the changes up to this version are
}

func (o *versionState) load(db *lsm.DB) {
	b, err := db.Get(replica.RoundKey)
	if errors.Is(err, lsm.ErrNotFound) {
		b, err = []byte{0}, nil
	}
	d := fields.Decoder{Rest: b}
	o.last = cas.EndOf(d.Uvarint())
	if err == nil && (d.Reason != "" || len(d.Rest) > 0) {
		err = fmt.Errorf("cannot decode the record of the latest key versions: %x", b)
	}
	o.err = err
	for _, v := range []*atomic.Uint64{&o.begun, &o.applied, &o.durable} {
		v.Store(uint64(o.last))
	}
}

// RaiseVersions makes a salvaged database assign versions above all those that it still contains.
// This is needed because the record of the last round may have been lost.
func RaiseVersions(db *lsm.DB) error {
	s := Open(db, Options{})
	if !s.isObjects || s.versions.err != nil {
		return s.versions.err
	}
	last := s.versions.last
	it := s.IterAt(versionedPrefix, replica.PrefixEnd(versionedPrefix), 0)
	for it.Next() {
		last = max(last, cas.At(it.Values()[0].Stamp))
	}
	// What was lost, or deleted, may have had later ones: each life of the node has a round.
	const lives = 1 << 16
	return errors.Join(it.Close(),
		db.Put(replica.RoundKey, binary.AppendUvarint(nil, last.Round()+lives), lsm.Sync))
}

// isDurable reports whether all changes are that somebody may have seen.
func (o *versionState) isDurable() bool { return o.durable.Load() >= o.begun.Load() }

// isDurableObject reports whether what was read of a key outlives a power cut.
func (o *versionState) isDurableObject(object []byte) bool {
	if len(object) == 0 {
		return o.isDurable() // the deletion may be one of those that are not
	}
	at := uint64(firstVersion)
	if object[0] == versionedFormat {
		at, _ = binary.Uvarint(object[1:])
	}
	return at <= o.durable.Load()
}

// IsVersioned reports whether a key has a version.
func (s *Store) IsVersioned(key []byte) bool {
	return s.isObjects && bytes.HasPrefix(key, versionedPrefix)
}

// hasVersionedKey reports whether one of the keys that are written has a version.
func (s *Store) hasVersionedKey(w userWrites) bool {
	if !s.isObjects {
		return false
	}
	if w.request != nil && w.request.Kind != wire.KindApply {
		return bytes.HasPrefix(w.request.Key, versionedPrefix)
	}
	var f versionedKeyFinder
	w.fill(&f)
	return f.found
}

type versionedKeyFinder struct{ found bool }

func (f *versionedKeyFinder) Put(key, _ []byte) { f.Delete(key) }

func (f *versionedKeyFinder) Delete(key []byte) {
	f.found = f.found || bytes.HasPrefix(key, versionedPrefix)
}

// orderedBatch takes writes of users, and gives those of registers their versions.
type orderedBatch struct {
	convertingBatch
	last     cas.At
	absences *absences
}

func (b *orderedBatch) next() cas.At {
	next := b.last + 1
	if next.Round() != b.last.Round() {
		b.b.Put(replica.RoundKey, binary.AppendUvarint(nil, next.Round()))
	}
	b.last = next
	return next
}

func (b *orderedBatch) Put(key, value []byte) {
	b.write(key, nil, &version.Object{Siblings: []version.Sibling{{Value: value}}})
}

func (b *orderedBatch) Delete(key []byte) { b.write(key, nil, &version.Object{}) }

// write replaces what a key has. Old is as for putValues, nil if it is not known.
func (b *orderedBatch) write(key []byte, old, next *version.Object) {
	if old == nil {
		old = &version.Object{}
	}
	if bytes.HasPrefix(key, versionedPrefix) {
		b.absences.end(key)
		at := b.next()
		for i := range next.Siblings {
			next.Siblings[i].Stamp = version.Stamp(at)
		}
	}
	b.putValues(key, old, next)
}

// applyOrdered applies what fill puts into b, of which some is about registers.
func (s *Store) applyOrdered(ctx context.Context, b *lsm.Batch,
	fill func(*orderedBatch) error) error {
	o := &s.versions
	o.mu.Lock()
	defer o.mu.Unlock()
	s.conversion.mu.RLock()
	defer s.conversion.mu.RUnlock()
	if err := cmp.Or(o.err, s.conversion.err); err != nil {
		return err
	}
	to := orderedBatch{convertingBatch{objectBatch: objectBatch{b}, g: &s.conversion}, o.last,
		&o.absences}
	err := fill(&to)
	if err = cmp.Or(err, to.err); err != nil || b.Len() == 0 {
		return err
	}
	o.begun.Store(uint64(to.last))
	err = s.db.ApplyContext(ctx, b, lsm.NoSync)
	switch {
	case err == nil:
		o.last = to.last
	case errors.Is(err, lsm.ErrInDoubt): // also whether the round is noted
		o.last = cas.EndOf(to.last.Round())
	}
	o.begun.Store(uint64(o.last))
	o.applied.Store(uint64(o.last))
	return err
}

// writeOrdered is write for a batch with registers.
func (s *Store) writeOrdered(ctx context.Context, w userWrites, b *lsm.Batch,
	d lsm.Durability) error {
	err := s.applyOrdered(ctx, b, func(to *orderedBatch) error {
		w.fill(to)
		return nil
	})
	if err != nil {
		return err
	}
	return s.finishOrdered(d)
}

// finishOrdered makes what applyOrdered has applied as durable as d says.
func (s *Store) finishOrdered(d lsm.Durability) error {
	if d == lsm.Sync {
		return s.syncVersioned()
	}
	return Sync(s.db, d)
}

// syncVersioned returns when all changes of registers that somebody may have seen are durable.
func (s *Store) syncVersioned() error {
	o := &s.versions
	if o.isDurable() {
		return nil
	}
	last := o.applied.Load()
	if err := Sync(s.db, lsm.Sync); err != nil {
		return err
	}
	for {
		known := o.durable.Load()
		if known >= last || o.durable.CompareAndSwap(known, last) {
			return nil
		}
	}
}

// recordAt is what the object of a register says at a time of day. An earlier version may have left
// several values: the one written last counts.
func recordAt(o *version.Object, now int64) cas.Record {
	values := o.ValuesAt(now)
	if len(values) == 0 {
		return cas.Record{}
	}
	v := &values[0]
	at := max(cas.At(v.Stamp), firstVersion)
	return cas.Record{At: at, Version: at, Value: v.Value, Expires: v.Expires}
}

// Change does a request for a register. Why nothing was changed is in the request. The revision of
// an absent key is valid only with needsRevision.
func (s *Store) Change(ctx context.Context, key []byte, r *cas.Request, now int64,
	needsRevision bool) error {
	old, err := s.Object(key) // if that takes a disk, no other change waits for it
	if err != nil {
		return err
	}
	if rec := recordAt(&old, now); r.IsRead && (rec.Exists() || !needsRevision) {
		r.Change(rec, 0)
		if rec.At > 0 && uint64(rec.At) <= s.versions.durable.Load() {
			return nil
		}
		return causeOf(s.syncVersioned())
	}
	var b lsm.Batch
	isChanged := false
	err = s.applyOrdered(ctx, &b, func(to *orderedBatch) error {
		old, err := s.Object(key)
		if err != nil {
			return err
		}
		now := max(now, time.Now().UnixMilli()) // others may have been told meanwhile that it ended
		rec := recordAt(&old, now)
		if needsRevision && !rec.Exists() {
			r.Generation = to.absences.of(key)
		}
		var next cas.Record
		if next, isChanged = r.Change(rec, to.last+1); !isChanged {
			return nil
		}
		var values version.Object
		if next.Exists() {
			values.Siblings = []version.Sibling{{Value: next.Value, Expires: next.Expires}}
		}
		to.write(key, &old, &values)
		return nil
	})
	if err != nil {
		return err
	}
	if err = s.syncVersioned(); !isChanged {
		err = causeOf(err)
	}
	return err
}

// causeOf returns why changes of others are in doubt, to who has changed nothing.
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

// appendVersioned appends the object of a register.
func appendVersioned(dst []byte, v *version.Sibling) []byte {
	dst = binary.AppendUvarint(append(dst, versionedFormat), uint64(v.Stamp))
	return append(binary.AppendUvarint(dst, v.Expires), v.Value...)
}

// copyVersioned puts the copy of a register into b, as a cluster has it.
func copyVersioned(b *lsm.Batch, key []byte, values []version.Sibling) {
	rec := recordAt(&version.Object{Siblings: values}, 0)
	o := rec.Object()
	kv.PutUnder(b, replica.AppendDataKey(nil, ring.PartitionOf(key), nil), key, nil,
		o.AppendTo(nil))
}

// recopyVersioned is for a pass that was begun by a version which copied them as other objects.
func (s *Store) recopyVersioned() error {
	rules, err := ring.ParseRules(ring.WithAtomic(""))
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

// promiseRounds has every partition begin with a promise of the last round, so that the versions
// that a cluster gives out are above those of the node.
func (s *Store) promiseRounds(b *lsm.Batch) {
	pledge := cas.Pledge{Promised: s.versions.last.Round()}
	if pledge.Promised == 0 {
		return
	}
	noDisk := make([]byte, replica.DiskIDBytes)
	for part := range ring.Partition(ring.Partitions) {
		b.Put(replica.PromiseKey(part), pledge.AppendTo(slices.Clone(noDisk)))
	}
}

func (s *Store) NotLinearizable() error {
	if !s.isObjects {
		return fmt.Errorf("%w; this data directory has the legacy layout, which does not support "+
			"them: migrate it with kvd adopt", wire.ErrNotLinearizable)
	}
	return wire.NotLinearizableAlone()
}
