package version

import (
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"
)

// A node by itself keeps no clocks: it knows the values of a key by their hashes. So its context is
// those of the values that were read or written:
//
//	format u8 = 3 | n × (hash u64) | checksum u64, all little endian
//
// The checksum is that of other contexts, without a cluster. A node that has become one of a
// cluster takes such a context for that of a read which has seen nothing: what was there stays.
const seenFormat = 3

// Seen is which values of a key somebody has seen.
type Seen []uint64

// SeenAll is for whoever has seen all these values.
func SeenAll(values []Sibling) (s Seen) {
	for i := range values {
		s = append(s, hashOf(&values[i]))
	}
	return s
}

func hashOf(v *Sibling) uint64 {
	var d xxhash.Digest
	d.ResetWithSeed(v.Expires)
	d.Write(v.Value)
	return d.Sum64()
}

// Covers reports whether a value is among them.
func (s Seen) Covers(v *Sibling) bool { return len(s) > 0 && slices.Contains(s, hashOf(v)) }

// Encode makes the context.
func (s Seen) Encode(key []byte) []byte {
	b := append(make([]byte, 0, 1+8*len(s)+8), seenFormat)
	for _, hash := range s {
		b = binary.LittleEndian.AppendUint64(b, hash)
	}
	return binary.LittleEndian.AppendUint64(b, contextSum(b, 0, key))
}

// DecodeSeen reads what Encode has made for the same key.
func DecodeSeen(b, key []byte) (s Seen, err error) {
	if len(b)%8 != 1 || len(b) < 9 || b[0] != seenFormat {
		return nil, &ContextError{"not issued by a standalone node"}
	}
	body := b[:len(b)-8]
	if binary.LittleEndian.Uint64(b[len(body):]) != contextSum(body, 0, key) {
		return nil, &ContextError{"checksum mismatch; the context is truncated, was modified, or " +
			"belongs to another key"}
	}
	for at := 1; at < len(body); at += 8 {
		s = append(s, binary.LittleEndian.Uint64(body[at:]))
	}
	return s, nil
}
