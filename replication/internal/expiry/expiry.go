// Package expiry encodes the expiry time of a stored value, in objects and in commit records.
//
// An expiry time is a uvarint in Unix milliseconds, and 0 means never. A hidden one comes from the
// default TTL of a cache. Its uvarint is padded with one more group of seven zero bits:
//
//	e8 07      1000
//	e8 87 00   1000, hidden
//
// Versions below the feature level ring.LRUCaches accept a number only in its shortest form, so
// they refuse such a value instead of misreading it.
package expiry

import (
	"encoding/binary"

	"kvd/replication/fields"
)

// continues is set in all bytes of a uvarint except the last.
const continues = 0x80

// Append appends an expiry time to dst. A hidden one must be positive and less than 1<<63.
func Append(dst []byte, at uint64, isHidden bool) []byte {
	dst = binary.AppendUvarint(dst, at)
	if isHidden {
		dst[len(dst)-1] |= continues
		dst = append(dst, 0)
	}
	return dst
}

// Decode reads what Append has written.
func Decode(d *fields.Decoder) (at uint64, isHidden bool) {
	at, n := binary.Uvarint(d.Rest)
	if n < 2 || d.Rest[n-1] != 0 || d.Rest[n-2] == continues {
		return d.Uvarint(), false // which rejects any other padding
	}
	d.Rest = d.Rest[n:]
	return at, true
}
