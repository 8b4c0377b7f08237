package kv

import (
	"bytes"
	"encoding/binary"
	"fmt"
)

// Size limits for keys, values and batches. A write that exceeds a limit fails with a typed error,
// and nothing is written.
const (
	MaxKeyBytes   = 64 << 10
	MaxValueBytes = 8 << 20
	MaxBatchBytes = 64 << 20 // encoded size of one Batch
)

// Extra bytes that a layer above the engine may prepend to a key or value of the maximum size. See
// [PutUnder].
const (
	KeyExtra   = 8
	ValueExtra = 64
)

// Kind is the type of an entry. The values are part of the file formats and must not change.
type Kind uint8

const (
	KindDelete Kind = 0 // a tombstone: the key has no value from this sequence number on
	KindPut    Kind = 1 // the key has the entry's value from this sequence number on

	// KindDeleteRange removes all keys from the entry's key, inclusive, to its value, exclusive. An
	// empty value means no upper bound. It appears in batches and the WAL, never in SSTables.
	KindDeleteRange Kind = 2

	// KindExpiring is a put whose stored value ends with an expiry time; see [SplitExpiry].
	KindExpiring Kind = 3

	// KindReference is a put whose value is in a value file. It appears only in SSTables.
	KindReference Kind = 4
)

// IsPut reports whether k gives its key a value.
func (k Kind) IsPut() bool { return k == KindPut || k == KindExpiring || k == KindReference }

func (k Kind) String() string {
	switch k {
	case KindDelete:
		return "DEL"
	case KindPut:
		return "PUT"
	case KindDeleteRange:
		return "DELRANGE"
	case KindReference:
		return "REF"
	case KindExpiring:
		return "PUTEXP"
	}
	return fmt.Sprintf("kind(%d)", uint8(k))
}

// BatchHeaderBytes is the size of an encoded batch's header, which the engine fills in. A batch is
// stored atomically as one WAL record. Integers are little-endian:
//
//	baseSeq u64 | count u32 | count x ( kind u8 | uvarint klen | key [ | uvarint vlen | value ] )
//
// Operation i has sequence number baseSeq+i. A delete has no value. These are the encodings of {Put
// "k" "v"} at sequence number 7 and {DeleteRange "a" "c"} at sequence number 8:
//
//	07 00 00 00 00 00 00 00  01 00 00 00  01 01 6b 01 76
//	08 00 00 00 00 00 00 00  01 00 00 00  02 01 61 01 63
const BatchHeaderBytes = 12

// Batch is a list of writes that DB.Apply commits atomically. A later write to a key overrides an
// earlier one. The zero value is an empty batch. A Batch is not safe for concurrent use. After
// Apply, it may be reset and reused.
type Batch struct{ content Content }

// Content is the internal representation of a batch, for use by the engine.
type Content struct {
	Record []byte // encoded header and writes; empty for an empty batch
	Count  uint32 // number of writes
	Ranges uint32 // number of range deletions among the writes
	Words  int64  // memtable space of keys and values in 8-byte words, rounded up per pair
	Err    error  // error of the first invalid write; Apply returns it

	HasPuts       bool
	HasExpiring   bool
	AllowWhenFull bool // see Batch.AllowWhenFull
}

// IsNewData reports whether a database rejects the batch while its disk is full.
func (c *Content) IsNewData() bool { return c.HasPuts && !c.AllowWhenFull }

// ContentOf returns the internal representation of b. It is a function rather than a method to keep
// it out of the API that users of Batch see.
func ContentOf(b *Batch) *Content { return &b.content }

// Weigh adds a write of the given size to Count and Words.
func (c *Content) Weigh(keyBytes, valueBytes int) {
	c.Count++
	c.Words += (int64(keyBytes) + int64(valueBytes) + 7) / 8
}

// Put adds a key-value pair, copying both. A pair outside the size limits makes Apply fail.
func (b *Batch) Put(key, value []byte) { PutUnder(b, nil, key, nil, value) }

// PutUnder adds a pair whose key and value each have a prefix: the key is under+key, and the value
// is head+value. The key prefix may be at most [KeyExtra] bytes long, and the value prefix at most
// [ValueExtra] bytes. The size limits apply to key and value without these prefixes. Like
// [ContentOf], it is intended for layers above the engine.
func PutUnder(b *Batch, under, key, head, value []byte) {
	if len(value) > MaxValueBytes {
		b.fail(&ValueSizeError{Bytes: len(value)})
		return
	}

	valueBytes := len(head) + len(value)
	if b.start(KindPut, under, key, valueBytes) {
		c := &b.content
		c.Record = binary.AppendUvarint(c.Record, uint64(valueBytes))
		c.Record = append(append(c.Record, head...), value...)
		c.HasPuts = true
	}
}

// Delete adds a deletion of key, copying it. A key outside the size limits makes Apply fail.
func (b *Batch) Delete(key []byte) { DeleteUnder(b, nil, key) }

// DeleteUnder adds a deletion of the key under+key. See [PutUnder].
func DeleteUnder(b *Batch, under, key []byte) { b.start(KindDelete, under, key, 0) }

// DeleteRange adds a deletion of all keys in [lower, upper), copying both bounds. A nil bound is
// unbounded. Apply fails if upper is less than lower, or if it is empty but not nil, as it is when
// it comes from a missing setting. If the bounds are equal, nothing is added.
//
// Only the embedded engine supports range deletions. A node rejects a batch that contains one.
func (b *Batch) DeleteRange(lower, upper []byte) {
	if len(lower) == 0 {
		lower = minKey
	}

	for _, bound := range [][]byte{lower, upper} {
		if len(bound) > maxBoundBytes {
			b.fail(&KeySizeError{Bytes: len(bound), Max: maxBoundBytes})
			return
		}
	}

	if upper != nil {
		order := bytes.Compare(lower, upper)
		if order > 0 {
			b.fail(&RangeError{Lower: bytes.Clone(lower), Upper: bytes.Clone(upper)})
			return
		}
		if order == 0 {
			return
		}
	}

	if b.add(KindDeleteRange, nil, lower, len(upper)) {
		c := &b.content
		c.Record = binary.AppendUvarint(c.Record, uint64(len(upper)))
		c.Record = append(c.Record, upper...)
		c.Ranges++
	}
}

// minKey is the smallest valid key.
var minKey = []byte{0}

// maxBoundBytes allows a range to end immediately after a key of the maximum length, that is, at
// that key followed by a zero byte.
const maxBoundBytes = MaxKeyBytes + 1

// AllowWhenFull lets the batch use the disk reserve, so that a database accepts it while it rejects
// new data with [ErrDiskFull]. It is meant for small puts that are needed to free space, such as an
// application's own tombstones. A batch without puts does not need it. The setting lasts until
// Reset. It is not part of the encoded batch, so a node does not receive it from a client.
func (b *Batch) AllowWhenFull() { b.content.AllowWhenFull = true }

// Len returns the number of writes.
func (b *Batch) Len() int { return int(b.content.Count) }

// Bytes returns the encoded size.
func (b *Batch) Bytes() int { return len(b.content.Record) }

// Err returns the error of the first invalid write, which Apply would also return.
func (b *Batch) Err() error { return b.content.Err }

// Reset empties the batch and keeps its memory.
func (b *Batch) Reset() { b.content = Content{Record: b.content.Record[:0]} }

// fail records err, unless the batch has failed before.
func (b *Batch) fail(err error) {
	if b.content.Err == nil {
		b.content.Err = err
	}
}

// start is like add, but validates the key first.
func (b *Batch) start(kind Kind, under, key []byte, valueBytes int) bool {
	if len(key) == 0 || len(key) > MaxKeyBytes {
		b.fail(&KeySizeError{Bytes: len(key)})
	}
	return b.add(kind, under, key, valueBytes)
}

// add appends the kind and key of a write whose key the caller has validated. If it returns true,
// the caller appends the value, if any. It returns false if the batch has failed or would be too
// large.
func (b *Batch) add(kind Kind, under, key []byte, valueBytes int) bool {
	c := &b.content

	// The 16 bytes leave room for the kind and the two lengths.
	if size := len(c.Record) + len(under) + len(key) + valueBytes + 16; size > MaxBatchBytes {
		b.fail(&BatchSizeError{size})
	}
	if c.Err != nil {
		return false
	}

	if len(c.Record) == 0 {
		c.Record = append(c.Record, make([]byte, BatchHeaderBytes)...)
	}
	c.Record = append(c.Record, byte(kind))
	c.Record = binary.AppendUvarint(c.Record, uint64(len(under)+len(key)))
	c.Record = append(append(c.Record, under...), key...)
	c.Weigh(len(under)+len(key), valueBytes)
	return true
}

// Each calls fn for every write in order until fn returns false. Key and value are valid until
// the batch is changed. [SplitExpiry] decodes the value of a [KindExpiring] write.
func (b *Batch) Each(fn func(kind Kind, key, value []byte) bool) {
	for w := WritesOf(b.content.Record); w.Next() && fn(w.Kind, w.Key, w.Value); {
	}
}

// Writes iterates over the writes in an encoded batch. After Next returns false, Err is nil at the
// end of the record and non-nil if the record is malformed.
type Writes struct {
	rest  []byte
	Kind  Kind
	Key   []byte
	Value []byte
	Err   error
}

// WritesOf returns an iterator over record, which must include the header. It copies nothing.
func WritesOf(record []byte) (w Writes) {
	if len(record) > 0 {
		w.rest = record[BatchHeaderBytes:]
	}
	return w
}

// Next moves to the next write.
func (w *Writes) Next() bool {
	if len(w.rest) == 0 || w.Err != nil {
		return false
	}

	w.Kind = Kind(w.rest[0])
	w.rest = w.rest[1:]
	w.Value = nil
	ok := w.Kind <= KindExpiring // later kinds do not occur in batches
	if ok {
		w.Key, ok = w.field(MaxKeyBytes + KeyExtra)
		ok = ok && len(w.Key) > 0
	}

	switch {
	case ok && w.Kind == KindPut:
		w.Value, ok = w.field(MaxValueBytes + ValueExtra)
	case ok && w.Kind == KindExpiring:
		w.Value, ok = w.field(MaxValueBytes + ExpiryBytes)
		ok = ok && HasValidExpiry(w.Value)
	case ok && w.Kind == KindDeleteRange:
		w.Value, ok = w.field(MaxKeyBytes + KeyExtra)
		if len(w.Value) == 0 {
			w.Value = nil // no upper bound, as DeleteRange takes it
		}
		ok = ok && (w.Value == nil || bytes.Compare(w.Key, w.Value) < 0)
	}

	if !ok {
		w.Err = fmt.Errorf("batch is malformed %d bytes before its end", len(w.rest))
	}
	return ok
}

// field consumes a uvarint length, which must not exceed limit, and that many bytes.
func (w *Writes) field(limit uint64) ([]byte, bool) {
	n, width := binary.Uvarint(w.rest)
	if width <= 0 || n > limit || n > uint64(len(w.rest)-width) {
		return nil, false
	}
	field := w.rest[width : width+int(n) : width+int(n)]
	w.rest = w.rest[width+int(n):]
	return field, true
}
