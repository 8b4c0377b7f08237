package version

import (
	"cmp"
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/fields"
)

// The expiry time of a value is part of its sibling, so the replicas agree on it. The
// coordinator of a read compares it with its own wall clock. Each replica later purges the bytes of
// the expired value independently; identifiers such as Sibling.Emptied say "emptied" for purged. An
// object without remaining values is garbage-collected like a tombstone.
//
// An object with an expiring sibling uses format 2, which differs from format 1 only in the fields
// that follow the timestamp of a sibling:
//
//	format u8 = 2 | ... | length × 4 + kind | then, by kind:
//	0 value               value
//	1 tombstone           nothing
//	2 value that expires  expires uvarint | value
//	3 purged value        expires uvarint | xxhash64 of the value, u64 little endian
//
// The length is 0 unless there is a value. This example is the value "v", written as the first
// write of actor 0x0000000200000001, which expires one second after the Unix epoch:
//
//	02 01 0100000002000000 01 01 00 01 00 06 e807 76
//
// After the value has been purged:
//
//	02 01 0100000002000000 01 01 00 01 00 03 e807 c17ef14136d493a2
//
// An expiry time may be hidden from clients; see [Sibling.VisibleExpiry]. fields.AppendExpiry
// describes how that is marked.
//
// Replicas compare objects by [Object.Digest]. It is computed as if all expiring values had been
// purged. Purging therefore does not change it, and replicas that purge at different times still
// have equal digests.
const expiringFormat = 2

const (
	kindValue = iota
	kindTombstone
	kindExpiring
	kindPurged
)

// MayExpire reports whether an encoded object has a sibling with an expiry time.
func MayExpire(encoding []byte) bool {
	return len(encoding) > 0 && isExpiring(encoding[0])
}

// VisibleExpiry returns the expiry time that clients see, or 0 for none. A cache bucket gives a
// default TTL to values that were written without one, and that expiry time is hidden from clients.
// A client that rewrites a key and preserves its expiry therefore writes it without one, and the
// default TTL begins again. Code that copies the key must use Expires instead.
func (s *Sibling) VisibleExpiry() uint64 {
	if s.HidesExpiry {
		return 0
	}
	return s.Expires
}

// expired reports whether the value has been purged or has expired at now, in Unix milliseconds.
func (s *Sibling) expired(now int64) bool {
	return s.Emptied || (s.Expires != 0 && s.Expires <= uint64(max(now, 0)))
}

// ExpiryChange gives the values that a client has read another expiry time.
type ExpiryChange struct {
	Seen    Clock  // the causal context of the read
	Expires uint64 // in Unix milliseconds; 0 means never
	Now     int64  // the values that have expired by this time stay expired
	// Dot is new. It names no sibling, but lets a clock tell whether it has seen the change.
	Dot   Dot
	Stamp Stamp // above [Object.LastExpiryChange]
}

// ChangeExpiry returns the object after c. The values keep their dots, so whatever replaces one of
// them does so whether or not it has seen the change, which therefore cannot undo a write.
//
// ok is false if the values that were read have all expired. If they have been replaced instead,
// the change counts as made just before that.
func (o Object) ChangeExpiry(c ExpiryChange) (next Object, ok bool) {
	o.Clock = o.Clock.With(c.Dot)
	o.Siblings = slices.Clone(o.Siblings)
	isChanged, hasExpired := false, false
	for i := range o.Siblings {
		switch s := &o.Siblings[i]; {
		case s.Tombstone || !c.Seen.Covers(s.Dot):
			// It is not a value that was read.
		case s.expired(c.Now):
			hasExpired = true
		default:
			s.HadExpiry = s.wasWrittenWithExpiry()
			s.Expires = c.Expires
			s.HidesExpiry = false
			s.ExpiryChanged = c.Stamp
			isChanged = true
		}
	}
	return o, isChanged || !hasExpired
}

// LastExpiryChange returns the timestamp of the latest change of an expiry time, or 0.
func (o Object) LastExpiryChange() (last Stamp) {
	for i := range o.Siblings {
		last = max(last, o.Siblings[i].ExpiryChanged)
	}
	return last
}

func (s *Sibling) wasWrittenWithExpiry() bool {
	if s.ExpiryChanged != 0 {
		return s.HadExpiry
	}
	return s.Expires != 0
}

// mergeCopies merges two copies of one sibling. The later change of expiry wins, even against a
// copy that was purged: that replica has missed an extension. Otherwise purged bytes stay purged.
func mergeCopies(a, b Sibling) Sibling {
	order := cmp.Or(cmp.Compare(a.ExpiryChanged, b.ExpiryChanged),
		cmp.Compare(a.Expires-1, b.Expires-1)) // 0 means never, and wraps around to the highest
	if order > 0 || (order == 0 && !b.Emptied) {
		return a
	}
	if !a.Emptied && !b.Emptied {
		b.Value = a.Value // b may be from a Stub
	}
	return b
}

// HasExpired reports whether any value has been purged or has expired at now, in Unix milliseconds.
func (o Object) HasExpired(now int64) bool {
	return slices.ContainsFunc(o.Siblings, func(s Sibling) bool { return s.expired(now) })
}

// NextExpiry returns the earliest expiry time among the values that have not been purged, or 0 if
// none of them expires.
func (o Object) NextExpiry() (first uint64) {
	for i := range o.Siblings {
		s := &o.Siblings[i]
		willExpire := s.Expires != 0 && !s.Emptied
		if willExpire && (first == 0 || s.Expires < first) {
			first = s.Expires
		}
	}
	return first
}

// Emptied returns a copy of the object in which the values that have expired by the given time, in
// Unix milliseconds, are purged.
func (o Object) Emptied(until int64) Object {
	o.Siblings = slices.Clone(o.Siblings)
	for i := range o.Siblings {
		if s := &o.Siblings[i]; s.Expires != 0 && s.expired(until) {
			*s = s.purged()
		}
	}
	return o
}

// purged returns a copy of s in which the hash of the value replaces its bytes.
func (s *Sibling) purged() Sibling {
	e := *s
	if !e.Emptied {
		e.Emptied = true
		e.Sum = xxhash.Sum64(e.Value)
		e.Value = nil
	}
	return e
}

// appendExpiring appends the encoding in a format with expiry times. If forDigest is set, it
// encodes every expiring value as purged.
func (o *Object) appendExpiring(dst []byte, format byte, forDigest bool) []byte {
	dst = o.appendHead(dst, format)
	for i := range o.Siblings {
		s := o.Siblings[i]
		if forDigest && s.Expires != 0 {
			s = s.purged()
		}

		dst = o.appendHeader(dst, &s, format)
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
			dst = fields.AppendExpiry(dst, s.Expires, s.HidesExpiry)
		}
		if s.Emptied {
			dst = binary.LittleEndian.AppendUint64(dst, s.Sum)
		}
		dst = append(dst, s.Value...)
	}

	return dst
}

func (o *Object) digestExpiring(format byte) uint64 {
	var space [256]byte
	return max(xxhash.Sum64(o.appendExpiring(space[:0], format, true)), 1)
}

// decodeExpiring decodes the fields that follow the timestamp of a sibling in expiringFormat.
func (s *Sibling) decodeExpiring(d *fields.Decoder) {
	size := d.Uvarint()
	kind := size & 3
	s.Tombstone = kind == kindTombstone
	s.Emptied = kind == kindPurged

	if kind >= kindExpiring {
		s.Expires, s.HidesExpiry = d.Expiry()
		if s.Expires == 0 {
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
