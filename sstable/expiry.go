package sstable

import (
	"cmp"
	"encoding/binary"
	"slices"

	"kvd/lsm/kv"
)

// Expiry says when the entries of a table expire, in nanoseconds since the Unix epoch. A time of 0
// means never, so the zero value describes a table without expiring entries.
type Expiry struct {
	First, Last    int64 // the earliest and the latest expiry time
	Tenth, Quarter int64 // when a tenth and a quarter of Meta.RawBytes have expired
}

// HasBegun reports whether an entry has expired at the given time.
func (e Expiry) HasBegun(now int64) bool { return e.First != 0 && e.First <= now }

// Expire returns the entry as a reader sees it at the given time or later: an expired put becomes a
// tombstone, which still hides older versions.
func Expire(k Key, value []byte, now int64) (Key, []byte) {
	if k.Kind() != KindExpiring {
		return k, value
	}
	if _, expires := kv.SplitExpiry(value); expires > now {
		return k, value
	}
	return MakeKey(k.User, k.Seq(), KindDelete), nil
}

// expiringBytes is the size of adjacent entries with the same expiry time.
type expiringBytes struct {
	at    int64
	bytes uint64
}

// expiryCollector computes the Expiry of a table that is being written.
type expiryCollector []expiringBytes

// add records an entry of the given size. stored is its value, which ends with the expiry time.
func (c *expiryCollector) add(stored []byte, bytes int) {
	_, at := kv.SplitExpiry(stored)
	if n := len(*c); n > 0 && (*c)[n-1].at == at {
		(*c)[n-1].bytes += uint64(bytes)
		return
	}
	*c = append(*c, expiringBytes{at, uint64(bytes)})
}

// summarize returns the Expiry for a table with the given Meta.RawBytes. It reorders c.
func (c expiryCollector) summarize(total uint64) Expiry {
	if len(c) == 0 {
		return Expiry{}
	}
	slices.SortFunc(c, func(a, b expiringBytes) int { return cmp.Compare(a.at, b.at) })

	// reaches returns the time at which the given number of bytes have expired, or 0 for never.
	reaches := func(bytes uint64) int64 {
		for _, e := range c {
			if e.bytes >= bytes {
				return e.at
			}
			bytes -= e.bytes
		}
		return 0
	}
	return Expiry{First: c[0].at, Last: c[len(c)-1].at,
		Tenth: reaches(total / 10), Quarter: reaches(total / 4)}
}

// appendExpiry appends the property propExpiry, unless e is zero.
func appendExpiry(b []byte, e Expiry) []byte {
	if e == (Expiry{}) {
		return b
	}
	b = binary.AppendUvarint(b, propExpiry<<1|1)
	b = binary.AppendUvarint(b, uint64(binary.Size(e)))
	b, _ = binary.Append(b, binary.LittleEndian, e) // fails only for a type without a fixed size
	return b
}

// decodeExpiry parses the value of propExpiry.
func decodeExpiry(value []byte) (e Expiry, ok bool) {
	n, err := binary.Decode(value, binary.LittleEndian, &e)
	return e, err == nil && n == len(value)
}

// isValidEntry reports whether a table may contain an entry with this kind and value.
func isValidEntry(kind Kind, value []byte) bool {
	return kind <= KindPut || hasValidPayload(kind, value)
}

// hasValidPayload is separate from isValidEntry, so that the common case is inlined.
func hasValidPayload(kind Kind, value []byte) bool {
	switch kind {
	case KindExpiring:
		return kv.HasValidExpiry(value)
	case KindReference:
		return ReferencedBytes(value) > 0
	}
	return false
}
