package overlay

import (
	"bytes"
	"math/bits"
	"time"

	"kvd/lsm/kv"
)

// Batch is a batch whose writes can be looked up. The zero value is empty. A write that returns an
// error leaves the batch unchanged.
type Batch struct {
	writes kv.Batch
	index  index // covers the first len(index.record) bytes of writes
	gaps   Gaps
}

// Writes returns the writes in their original order. The caller must not add any.
func (b *Batch) Writes() *kv.Batch { return &b.writes }

// Gaps returns the key ranges in which iterators have found no pair, and which later iterators
// skip; see [Gaps]. Every change of the batch calls [Gaps.Advance], which keeps older iterators
// from recording further gaps. The caller must update the gaps if the database below the batch
// changes.
func (b *Batch) Gaps() *Gaps { return &b.gaps }

// Put is like [kv.Batch.Put].
func (b *Batch) Put(key, value []byte) error {
	b.writes.Put(key, value)
	return b.takeError()
}

// PutExpiring is like [kv.Batch.PutExpiring]. Reads of the batch ignore the expiry time.
func (b *Batch) PutExpiring(key, value []byte, expires time.Time) error {
	b.writes.PutExpiring(key, value, expires)
	return b.takeError()
}

// Delete is like [kv.Batch.Delete].
func (b *Batch) Delete(key []byte) error {
	b.writes.Delete(key)
	return b.takeError()
}

// DeleteRange is like [kv.Batch.DeleteRange].
func (b *Batch) DeleteRange(lower, upper []byte) error {
	b.writes.DeleteRange(lower, upper)
	return b.takeError()
}

// takeError returns and clears the error of the last write, which has added nothing if it failed.
func (b *Batch) takeError() (err error) {
	c := kv.ContentOf(&b.writes)
	err = c.Err
	c.Err = nil
	return err
}

// Reset empties the batch. It keeps the memory unless an iterator may still read it.
func (b *Batch) Reset() {
	// Each new iterator increments the generation; see index in tree.go.
	if b.index.generation > 0 { // an iterator has been created
		b.writes = kv.Batch{}
		b.gaps.Advance()
		b.gaps.Clear()
	}
	b.writes.Reset()
	b.index = index{}
}

// Get reports whether the batch has written key, and if so whether it has deleted it. The value
// points into the batch.
func (b *Batch) Get(key []byte) (value []byte, deleted, written bool) {
	if b.writes.Len() == 0 || len(key) == 0 {
		return nil, false, false
	}
	x := b.indexed()
	// x.points has the writes of single keys. The argument true also accepts an equal key.
	if n := x.after(x.points, key, true); n != nil && bytes.Equal(x.bytes(n.key), key) {
		return x.bytes(n.value), n.deleted, true
	}
	deleted = x.rangeOver(key) != nil
	return nil, deleted, deleted
}

// Expiry reports whether the batch has put or deleted key itself, and returns the expiry time of
// that write, or 0.
func (b *Batch) Expiry(key []byte) (at int64, isWritten bool) {
	x := b.indexed()
	n := x.after(x.points, key, true)
	if n == nil || !bytes.Equal(x.bytes(n.key), key) {
		return 0, false
	}
	if n.isExpiring {
		stored := n.value
		stored.size += kv.ExpiryBytes
		_, at = kv.SplitExpiry(x.bytes(stored))
	}
	return at, true
}

// indexed adds the writes since its last call to the index, and returns the index.
func (b *Batch) indexed() *index {
	x := &b.index
	record := kv.ContentOf(&b.writes).Record
	at := max(len(x.record), kv.BatchHeaderBytes)
	if len(record) <= at {
		return x
	}

	x.record = record
	added := record[at-kv.BatchHeaderBytes:] // its readers skip a header
	if x.generation > 0 {                    // only iterators use the gaps
		b.gaps.Advance()
		b.gaps.Put(added, b.gaps.version)
	}

	// The index stores offsets into the record, but kv.WritesOf returns slices. The variable at
	// therefore tracks the offset. next moves it past one field, which consists of its length as a
	// uvarint and its content, and returns the location of the content.
	next := func(content []byte) field {
		lengthBytes := (bits.Len(uint(len(content))|1) + 6) / 7
		at += lengthBytes + len(content)
		return field{uint32(at - len(content)), uint32(len(content))}
	}
	for w := kv.WritesOf(added); w.Next(); {
		at++ // the kind
		switch key := next(w.Key); w.Kind {
		case kv.KindPut:
			x.points = x.insert(x.points, x.newNode(key, next(w.Value), false))
		case kv.KindExpiring:
			n := x.newNode(key, next(w.Value), false)
			n.value.size -= kv.ExpiryBytes
			n.isExpiring = true
			x.points = x.insert(x.points, n)
		case kv.KindDelete:
			x.points = x.insert(x.points, x.newNode(key, field{}, true))
		default: // kv.KindDeleteRange
			x.deleteRange(key, next(w.Value))
		}
	}

	return x
}
