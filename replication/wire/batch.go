package wire

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"

	"kvd/lsm/kv"
	"kvd/replication/fields"
	"kvd/replication/ring"
)

// A batch writes several keys of a cluster, so that eventually either all writes take effect or
// none does. The keys have the same hash tag, and therefore the same replicas. (A batch with
// Op.Independent is not atomic, and its keys need only the same partition.) The request
// begins with its kind and the epoch of the sender's ring. The encoding after those is:
//
//	flags | level | durability [| floor, ceiling] [| TTL or expiry time] | operations of an Apply
//
// Apply is the batch request of a standalone node. Each of its operations is opPut with a key and a
// value, or opDelete with a key. The response to a batch is that of a write, with an empty context.
// An Op holds the first write of a batch in Key, Value and Tombstone, and the rest in Others. The
// floor and the ceiling bound the timestamp of a write that may be repeated; see Op.Floor.

// Write is one write of a batch.
type Write struct {
	Key, Value []byte
	Tombstone  bool // a delete
}

const (
	// MaxBatchWrites limits the writes of a batch, and maxBatchBytes the size of its keys and
	// values. A node holds the whole batch in memory and blocks other writes to the partition while
	// it stores the batch.
	MaxBatchWrites = 1000
	maxBatchBytes  = MaxObjectValueBytes
)

// BatchError reports why a batch was rejected. Nothing was written. It matches ErrBadRequest.
type BatchError struct{ Reason string }

func (e *BatchError) Error() string { return "batch rejected: " + e.Reason }

func (e *BatchError) Unwrap() error { return ErrBadRequest }

// CheckBatch returns an error if b is invalid on every node, whether standalone or in a cluster.
func CheckBatch(b *kv.Batch) error {
	if b.Err() == nil && kv.ContentOf(b).Ranges > 0 {
		return &BatchError{"range deletes are supported only by the embedded engine; delete the " +
			"keys individually"}
	}
	if b.Err() == nil && kv.ContentOf(b).HasExpiring {
		return &BatchError{"PutExpiring is supported only by the embedded engine; set a TTL in " +
			"the write options"}
	}
	return b.Err()
}

// NewBatch returns the request that applies the writes of b.
func NewBatch(b *kv.Batch) *Op {
	o := &Op{Kind: KindBatch}
	b.Each(func(kind kv.Kind, key, value []byte) bool {
		o.add(Write{Key: key, Value: value, Tombstone: kind == kv.KindDelete})
		return true
	})
	return o
}

// Batch converts an Apply request to the equivalent cluster request.
func (r *Request) Batch() *Op {
	o := &Op{Kind: KindBatch, Durability: r.Durability}
	d := Decode(r.Ops)
	d.writes(o)
	return o
}

// add appends w to the batch. It stores at most MaxBatchWrites+1 writes, which bounds memory and
// still lets Check reject an oversized batch.
func (o *Op) add(w Write) {
	switch {
	case o.Key == nil:
		o.Key = w.Key
		o.Value = w.Value
		o.Tombstone = w.Tombstone
	case len(o.Others) < MaxBatchWrites:
		o.Others = append(o.Others, w)
	}
}

func (o *Op) appendBatch(dst []byte, flags byte) []byte {
	dst = o.appendWriteHeader(dst, flags&^opTombstone|flagIf(o.Independent, opIndependent))
	if end := max(o.TTL, o.Expires); end > 0 {
		dst = binary.AppendUvarint(dst, end)
	}
	if o.Key == nil {
		return dst
	}
	dst = Write{o.Key, o.Value, o.Tombstone}.appendTo(dst)
	for _, w := range o.Others {
		dst = w.appendTo(dst)
	}
	return dst
}

func (w Write) appendTo(dst []byte) []byte {
	if w.Tombstone {
		return fields.AppendField(append(dst, opDelete), w.Key)
	}
	return fields.AppendField(fields.AppendField(append(dst, opPut), w.Key), w.Value)
}

func (d *Decoder) batch(o *Op) {
	d.batchHeader(o)
	d.writes(o)
}

// batchHeader reads the fields between the epoch and the operations.
func (d *Decoder) batchHeader(o *Op) {
	flags := d.writeHeader(o, opStrict|opExpires|opTTL|opIndependent)
	o.Independent = flags&opIndependent != 0
	d.expiry(o, flags)
}

// writes reads operations up to the end of the message.
func (d *Decoder) writes(o *Op) {
	if n := d.countWrites(MaxBatchWrites); n > 1 {
		o.Others = make([]Write, 0, n-1)
	}
	for len(d.Rest) > 0 {
		if w := d.write(); d.Reason == "" {
			o.add(w)
		}
	}
}

// write reads one operation.
func (d *Decoder) write() (w Write) {
	switch d.Byte() {
	case opDelete:
		w.Key = d.Field()
		w.Tombstone = true
	case opPut:
		w.Key, w.Value = d.Field(), d.Field()
	default:
		d.Fail("unknown operation")
	}
	return w
}

// countWrites returns the number of operations that remain, or limit+1 if there are more than
// limit. It does not advance d.
func (d Decoder) countWrites(limit int) (n int) {
	for ; len(d.Rest) > 0 && n <= limit; n++ {
		if d.Byte() == opPut {
			d.Field()
		}
		d.Field()
	}
	return n
}

// checkBatch enforces the limits of a batch in a cluster: its size, one hash tag or partition, and
// no duplicate keys.
func (o *Op) checkBatch() error {
	n := 1 + len(o.Others)
	size := 0
	switch {
	case o.Key == nil:
		return &BatchError{"it has no writes"}
	case n > MaxBatchWrites:
		return &BatchError{fmt.Sprintf("it has more than %d writes", MaxBatchWrites)}
	}

	keys := make([][]byte, 0, n)
	part := ring.PartitionOf(o.Key)
	for i := range n {
		w := Write{Key: o.Key, Value: o.Value}
		if i > 0 {
			w = o.Others[i-1]
		}
		if len(w.Key) == 0 || len(w.Key) > MaxObjectKeyBytes {
			return &kv.KeySizeError{Bytes: len(w.Key), Max: MaxObjectKeyBytes}
		}
		if o.Independent && ring.PartitionOf(w.Key) != part {
			return &BatchError{fmt.Sprintf("%s and %s are in different partitions", quote(o.Key),
				quote(w.Key))}
		}

		if !o.Independent && !bytes.Equal(ring.Tag(w.Key), ring.Tag(o.Key)) {
			return &BatchError{fmt.Sprintf("all keys of a batch must have the same {hash tag}, "+
				"but %s and %s do not; use keys such as {x}a and {x}b, or write them separately",
				quote(o.Key), quote(w.Key))}
		}
		size += len(w.Key) + len(w.Value)
		keys = append(keys, w.Key)
	}

	if size > maxBatchBytes {
		return &BatchError{fmt.Sprintf("it has %d bytes of keys and values, more than %d", size,
			maxBatchBytes)}
	}

	slices.SortFunc(keys, bytes.Compare)
	for i := range keys[1:] {
		if bytes.Equal(keys[i], keys[i+1]) {
			return &BatchError{"it writes " + quote(keys[i]) + " twice"}
		}
	}
	return nil
}

// quote formats a key for an error message, and truncates a long key.
func quote(key []byte) string {
	const maxBytes = 100
	if len(key) > maxBytes {
		return fmt.Sprintf("%q...", key[:maxBytes])
	}
	return fmt.Sprintf("%q", key)
}
