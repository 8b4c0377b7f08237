package kv

import (
	"encoding/binary"
	"time"
)

// ExpiryBytes is the size of the expiry time that follows the value of a [KindExpiring] write. The
// time is a positive, little-endian number of nanoseconds since the Unix epoch.
const ExpiryBytes = 8

// PutExpiring is like Put, but the key is deleted at the given time. The zero time means never, as
// does a time after the year 2261.
//
// Only the embedded engine supports it. A node rejects a batch that contains such a write.
func (b *Batch) PutExpiring(key, value []byte, expires time.Time) {
	if expires.IsZero() || expires.Unix() >= neverSeconds {
		b.Put(key, value)
		return
	}
	if len(value) > MaxValueBytes {
		b.fail(&ValueSizeError{Bytes: len(value)})
		return
	}

	at := int64(1) // a stored time must be positive, so earlier ones become the earliest possible
	if expires.Unix() > 0 {
		at = expires.UnixNano()
	}

	valueBytes := len(value) + ExpiryBytes
	if b.start(KindExpiring, nil, key, valueBytes) {
		c := &b.content
		c.Record = binary.AppendUvarint(c.Record, uint64(valueBytes))
		c.Record = append(c.Record, value...)
		c.Record = binary.LittleEndian.AppendUint64(c.Record, uint64(at))
		c.HasPuts = true
		c.HasExpiring = true
	}
}

// neverSeconds is the start of the year 2262, in which nanoseconds since the epoch overflow.
const neverSeconds = 9_214_646_400

// SplitExpiry splits the stored value of a [KindExpiring] write into the value and its expiry time,
// in nanoseconds since the Unix epoch.
func SplitExpiry(stored []byte) (value []byte, expires int64) {
	n := len(stored) - ExpiryBytes
	return stored[:n:n], int64(binary.LittleEndian.Uint64(stored[n:]))
}

// HasValidExpiry reports whether stored is a valid argument for [SplitExpiry].
func HasValidExpiry(stored []byte) bool {
	if len(stored) < ExpiryBytes {
		return false
	}
	_, expires := SplitExpiry(stored)
	return expires > 0 && expires < int64(neverSeconds*time.Second)
}
