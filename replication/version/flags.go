package version

import (
	"encoding/binary"

	"kvd/replication/fields"
)

// Formats 3 and 4 are formats 1 and 2 with two flags for each sibling: b is Sibling.IsBlind, and c
// says whether its expiry has been changed. They need the feature level of version 2.0, and an
// object uses them only if a flag is set. The flags are the low bits of the sibling's first number:
//
//	actor index × 4 + 2 × b + c
//
// If c is 1, the timestamp of the sibling is followed by Sibling.ExpiryChanged as a uvarint, and by
// Sibling.HadExpiry as a byte. This example is the value "v", as the first write of actor
// 0x0000000200000001, after that actor has removed its expiry at timestamp 6:
//
//	03 01 0100000002000000 02 01 01 01 00 06 01 02 76
const (
	flaggedFormat         = 3
	flaggedExpiringFormat = 4

	flagExpiryChanged = 1
	flagBlind         = 2
	siblingFlagBits   = 2
)

func hasFlags(format byte) bool { return format >= flaggedFormat }

func isExpiring(format byte) bool {
	return format == expiringFormat || format == flaggedExpiringFormat
}

// format returns the oldest format that can represent the object.
func (o *Object) format() byte {
	expires, isFlagged := false, false
	for i := range o.Siblings {
		s := &o.Siblings[i]
		expires = expires || s.Expires != 0
		isFlagged = isFlagged || s.IsBlind || s.ExpiryChanged != 0
	}

	switch {
	case isFlagged && expires:
		return flaggedExpiringFormat
	case isFlagged:
		return flaggedFormat
	case expires:
		return expiringFormat
	}
	return objectFormat
}

func bitOf(isSet bool) uint64 {
	if isSet {
		return 1
	}
	return 0
}

// appendHeader appends the dot, the flags and the timestamps of a sibling. The actor is encoded as
// an index into the clock.
func (o *Object) appendHeader(dst []byte, s *Sibling, format byte) []byte {
	first := uint64(o.Clock.indexOf(s.Dot.Actor))
	if hasFlags(format) {
		first = first<<siblingFlagBits | flagBlind*bitOf(s.IsBlind) |
			flagExpiryChanged*bitOf(s.ExpiryChanged != 0)
	}
	dst = binary.AppendUvarint(dst, first)
	dst = binary.AppendUvarint(dst, s.Dot.Seq)
	dst = binary.AppendUvarint(dst, uint64(s.Stamp))
	if s.ExpiryChanged != 0 {
		dst = append(binary.AppendUvarint(dst, uint64(s.ExpiryChanged)), byte(bitOf(s.HadExpiry)))
	}
	return dst
}

// decodeHeader reverses appendHeader.
func (o *Object) decodeHeader(d *fields.Decoder, s *Sibling, format byte) {
	index, flags := d.Uvarint(), uint64(0)
	if hasFlags(format) {
		index, flags = index>>siblingFlagBits, index&(1<<siblingFlagBits-1)
	}
	if index >= uint64(len(o.Clock)) {
		d.Fail("sibling of an unknown actor")
		return
	}

	entry := o.Clock[index]
	s.Dot = Dot{entry.Actor, d.Uvarint()}
	if s.Dot.Seq == 0 || s.Dot.Seq > entry.Seq {
		d.Fail("sibling that the clock does not cover")
	}

	s.Stamp = Stamp(d.Uvarint())
	s.IsBlind = flags&flagBlind != 0
	if flags&flagExpiryChanged != 0 {
		s.ExpiryChanged = Stamp(d.Uvarint())
		hadExpiry := d.Byte()
		s.HadExpiry = hadExpiry == 1
		if s.ExpiryChanged == 0 || hadExpiry > 1 {
			d.Fail("invalid change of expiry")
		}
	}
}
