package version

import (
	"encoding/binary"

	"kvd/replication/fields"
)

// Formats 3 and 4 are formats 1 and 2 with flags, for what needs the feature level of version 2.0.
// An object uses them only if one of its flags is set. The flags take the low bits of two small
// numbers, so a blind write is no larger than another:
//
//	number of siblings × 2 + r      if r is 1, Object.ReplacedBlind follows: actor index, stamp
//	actor index × 4 + 2 × c + b     b is Sibling.IsBlind
//
// If c is 1, the timestamp of the sibling is followed by Sibling.ExpiryChanged as a uvarint, and by
// Sibling.HadExpiry as a byte. This example is the blind write of the value "v", as the first write
// of actor 0x0000000200000001:
//
//	03 01 0100000002000000 01 02 01 01 00 02 76
const (
	flaggedFormat         = 3
	flaggedExpiringFormat = 4

	flagBlind         = 1
	flagExpiryChanged = 2
	siblingFlagBits   = 2
)

func hasFlags(format byte) bool { return format >= flaggedFormat }

func isExpiring(format byte) bool {
	return format == expiringFormat || format == flaggedExpiringFormat
}

// format returns the oldest format that can represent the object.
func (o *Object) format() byte {
	expires := false
	isFlagged := o.ReplacedBlind != Rank{}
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

// appendHead appends everything that precedes the siblings.
func (o *Object) appendHead(dst []byte, format byte) []byte {
	dst = appendClock(append(dst, format), o.Clock)
	n := uint64(len(o.Siblings))
	if !hasFlags(format) {
		return binary.AppendUvarint(dst, n)
	}

	hasRank := o.ReplacedBlind != Rank{}
	dst = binary.AppendUvarint(dst, n<<1|bitOf(hasRank))
	if hasRank {
		dst = binary.AppendUvarint(dst, uint64(o.Clock.indexOf(o.ReplacedBlind.Actor)))
		dst = binary.AppendUvarint(dst, uint64(o.ReplacedBlind.Stamp))
	}
	return dst
}

// decodeCount decodes what follows the clock in appendHead, and returns the number of siblings.
func (o *Object) decodeCount(d *fields.Decoder, format byte) uint64 {
	n := d.Uvarint()
	if !hasFlags(format) {
		return n
	}
	if n&1 != 0 {
		o.ReplacedBlind.Actor = o.entryAt(d, d.Uvarint()).Actor
		o.ReplacedBlind.Stamp = Stamp(d.Uvarint())
		if o.ReplacedBlind == (Rank{}) {
			d.Fail("empty rank")
		}
	}
	return n >> 1
}

// appendHeader appends the dot, the flags and the timestamps of a sibling.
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

	entry := o.entryAt(d, index)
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
