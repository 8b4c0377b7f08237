package standalone

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/fields"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A node by itself may have more to keep of a key than one value that stays: when a value ends, and
// values that were written without knowledge of each other. Such an object has another format than
// one that was written blind, and its values in the order of their age, the last one first:
//
//	'a' key   01 | ( expires uvarint | length uvarint | value )+
//
// A value ends expires ms after 1970 began; 0: never. The value "v" that ends after one second:
//
//	01 e807 01 76
//
// In memory these are the siblings of an object without a clock: there is one writer, so nobody
// has to find out what others have seen.
//
// What ends is listed in the index of a cluster (expiry.go), which is right as it stands when the
// node has become one of it. An object that ends has an entry for the first of its values that
// does. A blind write does not look for that of the value before, which stays until its minute.
// Each batch that changes a key has the entry that its object needs, and no other removes one: so
// it is there whichever of two writers was the last.
const valuesFormat = 1

// appendValues appends the object of a key that has these values, one at least.
func appendValues(dst []byte, values []version.Sibling) []byte {
	switch {
	case values[0].Stamp > 0:
		return appendVersioned(dst, &values[0])
	case len(values) == 1 && values[0].Expires == 0:
		return append(append(dst, blindFormat), values[0].Value...)
	}
	dst = append(dst, valuesFormat)
	for i := range values {
		dst = binary.AppendUvarint(dst, values[i].Expires)
		dst = fields.AppendField(dst, values[i].Value)
	}
	return dst
}

// decodeValues reads what appendValues makes. The values are parts of object.
func decodeValues(object, key []byte) (o version.Object, err error) {
	d := fields.Decoder{Rest: object}
	switch format := d.Byte(); {
	case d.Reason == "" && format == blindFormat:
		return version.Object{Siblings: []version.Sibling{{Value: d.Rest}}}, nil
	case d.Reason == "" && format == versionedFormat:
		v := version.Sibling{Stamp: version.Stamp(d.Uvarint()), Expires: d.Uvarint()}
		v.Value = d.Rest
		if d.Reason == "" {
			return version.Object{Siblings: []version.Sibling{v}}, nil
		}
	case format != valuesFormat:
		d.Fail("unknown format")
	}
	for first := true; d.Reason == "" && (first || len(d.Rest) > 0); first = false {
		v := version.Sibling{Expires: d.Uvarint()}
		v.Value = d.Field()
		o.Siblings = append(o.Siblings, v)
	}
	if d.Reason != "" {
		err := &version.ObjectError{Reason: d.Reason}
		return version.Object{}, fmt.Errorf("%w: key %q", err, key)
	}
	return o, nil
}

// Object returns the values of a key, also those that have ended while they are there.
func (s *Store) Object(key []byte) (version.Object, error) {
	b, err := s.db.Get(s.lower(key))
	if errors.Is(err, lsm.ErrNotFound) {
		return version.Object{}, nil
	}
	if err != nil {
		return version.Object{}, err
	}
	if !s.isObjects {
		return version.Object{Siblings: []version.Sibling{{Value: b}}}, nil
	}
	return decodeValues(b, key)
}

// putValues has key keep what next has, and is gone if that has nothing. Old is what it had, as far
// as the index is concerned. The caller holds the lock of the growth.
func (b *convertingBatch) putValues(key []byte, old, next *version.Object) {
	values := next.Siblings
	switch {
	case len(values) == 0:
		b.Delete(key)
	case len(values) == 1 && values[0].Expires == 0 && values[0].Stamp == 0:
		b.Put(key, values[0].Value)
	default:
		for i := range values {
			b.check(key, values[i].Value)
		}
		object := appendValues(nil, values)
		head := min(len(object), kv.ValueRoom) // beyond the largest value of a user
		kv.PutUnder(b.b, objectKeyPrefix, key, object[:head], object[head:])
		if b.g.has(key) {
			b.g.copyValues(b.b, key, values)
		}
	}
	part := ring.PartitionOf(key)
	was, is := replica.ExpiryMinute(old.NextExpiry()), replica.ExpiryMinute(next.NextExpiry())
	if was > 0 && was != is {
		kv.DeleteUnder(b.b, replica.ExpiryKey(was, part, nil), key)
	}
	if is > 0 { // also if it is there: another write may be about to remove it
		kv.PutUnder(b.b, replica.ExpiryKey(is, part, nil), key, nil, nil)
	}
}

// ExpiringWrite is a write of a value that may end.
type ExpiringWrite struct {
	wire.Write
	Expires uint64         // ms since 1970; 0: never
	old     version.Object // what the key has, as far as the index is concerned
}

func (w *ExpiringWrite) Values() (o version.Object) {
	if !w.Tombstone {
		o.Siblings = []version.Sibling{{Value: w.Value, Expires: w.Expires}}
	}
	return o
}

// errPlainLayout refuses what only objects can keep.
var errPlainLayout = &wire.ExpiryError{Reason: "the data directory has the legacy layout, which " +
	"supports neither expiry nor causal contexts; migrate it with kvd adopt"}

// WriteAll does writes, all or none. Each replaces what there is.
func (s *Store) WriteAll(ctx context.Context, writes []ExpiringWrite, d lsm.Durability) error {
	var b lsm.Batch
	for i := range writes { // under no lock: that may take a disk, or an object store
		writes[i].old = s.previousObject(&writes[i])
	}
	if slices.ContainsFunc(writes, func(w ExpiringWrite) bool { return s.IsVersioned(w.Key) }) {
		err := s.applyOrdered(ctx, &b, func(to *orderedBatch) error {
			for i := range writes {
				next := writes[i].Values()
				to.write(writes[i].Key, &writes[i].old, &next)
			}
			return nil
		})
		if err != nil {
			return err
		}
		return s.finishOrdered(d)
	}
	s.conversion.mu.RLock()
	to := convertingBatch{objectBatch: objectBatch{&b}, g: &s.conversion}
	err := s.conversion.err
	for i := range writes {
		w := &writes[i]
		switch {
		case s.isObjects:
			next := w.Values()
			to.putValues(w.Key, &w.old, &next)
		case w.Expires > 0:
			err = errPlainLayout
		case w.Tombstone:
			b.Delete(w.Key)
		default:
			b.Put(w.Key, w.Value)
		}
	}
	if err = cmp.Or(err, to.err); err == nil {
		err = s.db.ApplyContext(ctx, &b, lsm.NoSync)
	}
	s.conversion.mu.RUnlock()
	if err != nil {
		return err
	}
	return Sync(s.db, d)
}

// previousObject returns what a key has, as far as the index is concerned.
func (s *Store) previousObject(w *ExpiringWrite) (old version.Object) {
	// Of keys with an entry in the index, most likely.
	if s.isObjects && (w.Expires > 0 || w.Tombstone) {
		old, _ = s.Object(w.Key) // if it cannot be read the entry stays
	}
	return old
}

// Replace does a write that replaces what its context has seen, and stays beside all else. It
// returns what the key has then.
func (s *Store) Replace(ctx context.Context, w ExpiringWrite, context []byte, now int64,
	d lsm.Durability) (version.Object, error) {
	if !s.isObjects {
		return version.Object{}, errPlainLayout
	}
	seen, err := version.DecodeSeen(context, w.Key)
	if err != nil {
		return version.Object{}, err
	}
	// If that takes a disk, others need not wait for it.
	if _, err := s.Object(w.Key); errors.Is(err, lsm.ErrTierAway) {
		return version.Object{}, err
	}
	next, err := s.replaceLocked(ctx, w, seen, now)
	if err == nil {
		err = Sync(s.db, d)
	}
	return next, err
}

func (s *Store) replaceLocked(ctx context.Context, w ExpiringWrite, seen version.Seen,
	now int64) (next version.Object, err error) {
	s.conversion.mu.Lock()
	defer s.conversion.mu.Unlock()
	old, err := s.Object(w.Key)
	if err = cmp.Or(s.conversion.err, err); err != nil {
		return next, err
	}
	next = w.Values()
	seen = append(seen, version.SeenAll(next.Siblings)...) // it may be written again
	for _, v := range old.ValuesAt(now) {
		if !seen.Covers(&v) {
			next.Siblings = append(next.Siblings, v)
		}
	}
	if n := len(next.Siblings); n > version.MaxSiblings ||
		n > 1 && next.SiblingsBytes() > version.ShareBytes(1) {
		return next, wire.ErrTooManySiblings
	}
	var b lsm.Batch
	to := convertingBatch{objectBatch: objectBatch{&b}, g: &s.conversion}
	to.putValues(w.Key, &old, &next)
	if to.err == nil {
		to.err = s.db.ApplyContext(ctx, &b, lsm.NoSync)
	}
	return next, to.err
}
