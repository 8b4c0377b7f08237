package version

import (
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/fields"
)

// A value may expire. When, is a part of its sibling and the same on all replicas: whoever
// coordinates a read compares it with his clock. Later the replicas empty the sibling, each when it
// comes to that, and an object of which nothing else is left goes as a tombstone does.
//
// An object with such a sibling is encoded like any other, but for the format, and for what a
// sibling has after its stamp:
//
//	format u8 = 2 | ... | length × 4 + what | then, by what:
//	0 value               value
//	1 tombstone           nothing
//	2 value that expires  expires uvarint | value
//	3 emptied             expires uvarint | xxhash64 of the value, u64 little endian
//
// The length is 0 unless there is a value. The value "v" that expires one second after 1970 began,
// written as the first by the actor 0x0000000200000001:
//
//	02 01 0100000002000000 01 01 00 01 00 06 e807 76
//
// and emptied
//
//	02 01 0100000002000000 01 01 00 01 00 03 e807 c17ef14136d493a2
//
// The digest is that of the encoding with all values emptied that expire: so it stays what it is
// when they are.
const expiringFormat = 2

const (
	kindValue = iota
	kindTombstone
	kindExpiring
	kindPurged
)

// MayExpire reports whether an encoded object has a value that ends.
func MayExpire(encoding []byte) bool {
	return len(encoding) > 0 && encoding[0] == expiringFormat
}

// expired reports whether the value has ended at a time of day.
func (s *Sibling) expired(now int64) bool {
	return s.Emptied || s.Expires != 0 && s.Expires <= uint64(max(now, 0))
}

// expires reports whether any sibling has a value that ends.
func (o *Object) expires() bool {
	for i := range o.Siblings {
		if o.Siblings[i].Expires != 0 {
			return true
		}
	}
	return false
}

// HasExpired reports whether any value has ended at a time of day.
func (o Object) HasExpired(now int64) bool {
	return slices.ContainsFunc(o.Siblings, func(s Sibling) bool { return s.expired(now) })
}

// NextExpiry is when the first value ends whose bytes are still there; 0: none ends.
func (o Object) NextExpiry() (first uint64) {
	for i := range o.Siblings {
		if s := &o.Siblings[i]; s.Expires != 0 && !s.Emptied && (first == 0 || s.Expires < first) {
			first = s.Expires
		}
	}
	return first
}

// Emptied is the object without the bytes of the values that have ended by a time of day.
func (o Object) Emptied(until int64) Object {
	o.Siblings = slices.Clone(o.Siblings)
	for i := range o.Siblings {
		if s := &o.Siblings[i]; s.Expires != 0 && s.expired(until) {
			*s = s.purged()
		}
	}
	return o
}

func (s *Sibling) purged() Sibling {
	e := *s
	if !e.Emptied {
		e.Emptied, e.Sum, e.Value = true, xxhash.Sum64(e.Value), nil
	}
	return e
}

// appendExpiring appends the encoding; with forDigest all values that expire are emptied in it.
func (o *Object) appendExpiring(dst []byte, forDigest bool) []byte {
	dst = appendClock(append(dst, expiringFormat), o.Clock)
	dst = binary.AppendUvarint(dst, uint64(len(o.Siblings)))
	for i := range o.Siblings {
		s := o.Siblings[i]
		if forDigest && s.Expires != 0 {
			s = s.purged()
		}
		dst = o.appendHeader(dst, &s)
		kind := uint64(kindValue)
		switch {
		case s.Tombstone:
			kind = kindTombstone
		case s.Emptied:
			kind = kindPurged
		case s.Expires != 0:
			kind = kindExpiring
		}
		dst = binary.AppendUvarint(dst, uint64(len(s.Value))<<2|kind)
		if s.Expires != 0 {
			dst = binary.AppendUvarint(dst, s.Expires)
		}
		if s.Emptied {
			dst = binary.LittleEndian.AppendUint64(dst, s.Sum)
		}
		dst = append(dst, s.Value...)
	}
	return dst
}

func (o *Object) digestExpiring() uint64 {
	var space [256]byte
	return max(xxhash.Sum64(o.appendExpiring(space[:0], true)), 1)
}

// decodeExpiring reads what a sibling has after its stamp.
func (s *Sibling) decodeExpiring(d *fields.Decoder) {
	size := d.Uvarint()
	kind := size & 3
	s.Tombstone, s.Emptied = kind == kindTombstone, kind == kindPurged
	if kind >= kindExpiring {
		if s.Expires = d.Uvarint(); s.Expires == 0 {
			d.Fail("expiring value without an expiry time")
		}
	}
	if s.Emptied {
		s.Sum = d.Fixed64()
		if size>>2 != 0 {
			d.Fail("purged value with a length")
		}
		return
	}
	s.decodeValue(d, size>>2)
}
