package floor

import (
	"encoding/binary"
	"fmt"
	"time"

	"kvd/replication/fields"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Removal asks a partition leader to evict the keys of a scope up to the position At, or to flush
// the scope, which ignores At.
type Removal struct {
	Floor
	Idle time.Duration // an eviction spares the keys that were read within this time

	// The leader sets these fields. They are not part of the request.
	NeedsTombstones bool  // no floor may be raised, so a flush fails with ErrUnsupported
	Evicted         Count // the result
}

// ErrUnsupported refuses a flush. The caller must delete each key instead.
var ErrUnsupported = fmt.Errorf("%w: these keys cannot be removed by a floor", wire.ErrBadRequest)

// Request returns the request for the removal in one partition. inPartition is any key of that
// partition, from which a key that routes the request there is derived. The payload is the floor,
// followed by Idle in milliseconds as a uvarint.
func (r *Removal) Request(inPartition []byte) *wire.Op {
	bucket := append(ring.BucketOf([]byte(r.Prefix)), '/')
	return &wire.Op{Kind: wire.KindInvoke, IsRemoval: true,
		Key:   ring.Companion(bucket, inPartition, nil),
		Value: binary.AppendUvarint(r.appendTo(nil), uint64(r.Idle.Milliseconds()))}
}

// DecodeRemoval decodes the payload of a request.
func DecodeRemoval(payload []byte) (r *Removal, ok bool) {
	d := fields.Decoder{Rest: payload}
	r = &Removal{Floor: readFloor(&d), Idle: time.Duration(d.Uvarint()) * time.Millisecond}
	return r, d.Reason == "" && len(d.Rest) == 0
}

// Count is a number of records, and the size of their keys and values.
type Count struct{ Keys, Bytes int64 }

// Add counts one record.
func (c *Count) Add(bytes int) {
	c.Keys++
	c.Bytes += int64(bytes)
}

// AppendTo appends c as two uvarints, which are the response to a removal.
func (c Count) AppendTo(dst []byte) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(dst, uint64(c.Keys)), uint64(c.Bytes))
}

// DecodeCount is the inverse of [Count.AppendTo].
func DecodeCount(b []byte) (Count, error) {
	d := fields.Decoder{Rest: b}
	c := Count{Keys: int64(d.Uvarint()), Bytes: int64(d.Uvarint())}
	if d.Reason != "" {
		return Count{}, &wire.MessageError{Kind: wire.KindInvoke, Reason: d.Reason}
	}
	return c, nil
}
