package fields

import "encoding/binary"

// continues is set in all bytes of a uvarint except the last.
const continues = 0x80

// AppendExpiry appends the expiry time of a stored value. If isHidden is set, the time must be in
// [1, 1<<63).
//
// An expiry time is a uvarint in Unix milliseconds, and 0 means never. A hidden one comes from the
// default TTL of a cache, and ordinary reads do not report it. Its uvarint is padded with one more
// group of seven zero bits:
//
//	e8 07      1000
//	e8 87 00   1000, hidden
//
// Releases without hidden expiry times accept a number only in its shortest form, so they refuse
// such a value instead of misreading it.
func AppendExpiry(dst []byte, at uint64, isHidden bool) []byte {
	dst = binary.AppendUvarint(dst, at)
	if isHidden {
		dst[len(dst)-1] |= continues
		dst = append(dst, 0)
	}
	return dst
}

// Expiry reads what AppendExpiry has written.
func (d *Decoder) Expiry() (at uint64, isHidden bool) {
	at, n := binary.Uvarint(d.Rest)
	if n < 2 || d.Rest[n-1] != 0 || d.Rest[n-2] == continues {
		return d.Uvarint(), false // which rejects any other padding
	}
	d.Rest = d.Rest[n:]
	return at, true
}
