package replica

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// What has expired is invisible at once, because whoever coordinates a read looks at his clock.
// Its bytes are given back a little later, when the clocks of all members have passed that moment
// (clocks.go): each replica empties what it has. An object of which nothing else is left is deleted
// then, and forgotten as all deleted objects are (collect.go).
//
// Replicas find what has expired in an index by minute. An object has one entry in it, for the
// first of its values that ends; it is written and removed in one batch with the object. So what
// does not expire, or not yet, costs nothing.
//
//	'x' minute u32, partition u16, key   nothing
//
// Numbers are big endian. The minute counts from 1970 and is the first that begins when the value
// has ended. Key "k" of partition 5, which ends one second after 1970 began:
//
//	78 00000001 0005 6b
const (
	ExpiryPrefix    = 'x'
	ExpiryHeadBytes = 7
	MinuteMillis    = 60_000

	maxCursorEntries, maxCursorBytes = 128 << 10, 4 << 20 // of the index at once
)

// ExpiryMinute is where the index has a moment; 0 for never.
func ExpiryMinute(millis uint64) uint32 {
	if millis == 0 {
		return 0
	}
	return uint32((millis-1)/MinuteMillis + 1)
}

func ExpiryKey(minute uint32, part ring.Partition, key []byte) []byte {
	k := append(make([]byte, 0, ExpiryHeadBytes+len(key)), ExpiryPrefix)
	k = binary.BigEndian.AppendUint32(k, minute)
	k = binary.BigEndian.AppendUint16(k, uint16(part))
	return append(k, key...)
}

// indexExpiry puts into b what a change of an object means for the index.
func indexExpiry(b *lsm.Batch, part ring.Partition, key []byte, old, next *version.Object) {
	was, is := ExpiryMinute(old.NextExpiry()), ExpiryMinute(next.NextExpiry())
	if was == is {
		return
	}
	if was > 0 {
		b.Delete(ExpiryKey(was, part, key))
	}
	if is > 0 {
		b.Put(ExpiryKey(is, part, key), nil)
	}
}

// ExpiryCursor is what has ended by a time of day, and what of it is in hand. Much of the index is
// read at once: for each look the engine sorts its memtable, and for many it keeps that in order,
// which all writes pay for.
type ExpiryCursor struct {
	Until           int64    // ms since 1970
	entries         [][]byte // of the index
	next            []byte   // where the index goes on; nil: nowhere
	byKey           bool     // the objects are in the order of their keys, not of partitions
	tierUnreachable bool     // an object store is: it was asked, and is not again
}

func NewExpiryCursor(until int64, byKey bool) *ExpiryCursor {
	return &ExpiryCursor{Until: until, next: []byte{ExpiryPrefix}, byKey: byKey}
}

func (d *ExpiryCursor) IsDone() bool { return len(d.entries) == 0 && d.next == nil }

// NextEntries returns the next entries, at most so many, in the order of their objects.
func (d *ExpiryCursor) NextEntries(store Store, most int) ([][]byte, error) {
	if len(d.entries) == 0 && d.next != nil {
		if err := d.read(store); err != nil {
			return nil, err
		}
	}
	n := min(most, len(d.entries))
	taken := d.entries[:n]
	d.entries = d.entries[n:]
	return taken, nil
}

func (d *ExpiryCursor) read(store Store) error {
	it := store.Iter(d.next, ExpiryKey(uint32(max(d.Until, 0)/MinuteMillis)+1, 0, nil))
	var entries [][]byte
	var next []byte
	var mem Arena
	for bytes := 0; it.Next(); {
		k := it.Key()
		if len(entries) == maxCursorEntries || bytes >= maxCursorBytes {
			next = append(next, k...)
			break
		}
		if bytes += len(k); len(k) > ExpiryHeadBytes {
			entries = append(entries, mem.Copy(k))
		}
	}
	err := it.Close()
	if n := len(entries); err != nil && n > 0 { // first what comes before the damage
		next, err = append(bytes.Clone(entries[n-1]), 0), nil
	}
	if err != nil {
		return err
	}
	if d.byKey { // else a block of a table is read for each object
		slices.SortFunc(entries, func(a, b []byte) int {
			return bytes.Compare(a[ExpiryHeadBytes:], b[ExpiryHeadBytes:])
		})
	}
	d.entries, d.next = entries, next
	return nil
}

// Prefetch has an object at hand, and reports false if it is in an object store that is away. Then
// the next walk comes to it: others do not wait for that.
func (d *ExpiryCursor) Prefetch(store Store, name []byte) bool {
	isHere := false
	if engine, ok := store.(EngineStore); ok {
		_, isHere, _ = engine.DB.GetHere(nil, name)
	} else {
		_, isHere, _ = store.TryGet(nil, name)
	}
	if !isHere && !d.tierUnreachable {
		_, err := store.Get(nil, name)
		d.tierUnreachable = errors.Is(err, lsm.ErrTierAway)
		return !d.tierUnreachable
	}
	return isHere
}

// purgeExpired takes away the bytes of some values that are due.
func (r *Replica) purgeExpired(w *Work) error {
	entries, err := w.Due.NextEntries(r.store, w.Limit)
	for err == nil && len(entries) > 0 {
		n, head := 1, entries[0][:ExpiryHeadBytes]
		for n < min(len(entries), lockedObjects) && bytes.HasPrefix(entries[n], head) {
			n++
		}
		err = r.purgeExpiredChunk(w, entries[:n])
		entries = entries[n:]
	}
	return err
}

// purgeExpiredChunk empties objects of one partition, which the index has under one minute. The
// digests of the objects, and so the trees, stay what they are.
func (r *Replica) purgeExpiredChunk(w *Work, entries [][]byte) error {
	head := entries[0][:ExpiryHeadBytes]
	minute, part := binary.BigEndian.Uint32(head[1:]), DecodePartition(head[ExpiryHeadBytes-2:])
	if r.hasRemote { // what cannot be had stays in the index
		entries = slices.DeleteFunc(entries, func(e []byte) bool {
			return !w.Due.Prefetch(r.store, DataKey(part, e[ExpiryHeadBytes:]))
		})
	}
	p := &r.parts[part]
	p.mu.Lock()
	defer p.mu.Unlock()
	var b lsm.Batch
	var emptied []Entry
	var name, data, object []byte
	for _, indexed := range entries {
		e := Entry{Part: part, Key: indexed[ExpiryHeadBytes:]}
		name = AppendDataKey(name[:0], part, e.Key)
		var err error
		data, err = r.store.Get(data[:0], name)
		old, _, err := decodeStored(data, err, part, e.Key)
		if err != nil {
			continue // damage keeps no other value
		}
		isIndexed := ExpiryMinute(old.NextExpiry()) == minute
		if isIndexed && r.Policy(e.Key) == version.Linearizable {
			w.Result.Ended = append(w.Result.Ended, e) // its owners vote on that
			continue
		}
		if !isIndexed { // it was written again, or dropped
			b.Delete(indexed)
			continue
		}
		next := old.Emptied(w.Due.Until)
		object = next.AppendTo(object[:0])
		b.Put(name, object)
		r.updateIndexes(&b, part, e.Key, &old, &next)
		emptied = append(emptied, e)
	}
	if b.Len() == 0 {
		return nil
	}
	err := r.store.Apply(&b)
	if err == nil {
		w.Result.Entries = append(w.Result.Entries, emptied...)
	}
	return err
}
