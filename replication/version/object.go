package version

import (
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/fields"
)

// An object is a dotted version vector set (Almeida et al., "Scalable and Accurate Causality
// Tracking for Eventually Consistent Stores", 2014). Its clock records which writes have been seen,
// and its siblings are the seen writes that no other seen write has replaced. A dot that the clock
// covers but that no sibling has therefore belongs to a replaced write. This is how a merge tells a
// stale replica to discard that write.

// Stamp is a hybrid logical clock timestamp (Kulkarni et al., 2014): Unix milliseconds in the high
// 48 bits, and a counter in the low 16 bits. It selects the winner among concurrent writes that are
// blind or under LastWriterWins, and orders siblings for display. It does not determine causality.
type Stamp uint64

// Sibling is a write that no other write has replaced.
type Sibling struct {
	Dot     Dot
	Stamp   Stamp
	Value   []byte
	Expires uint64 // expiry time in Unix milliseconds; 0 means never
	Sum     uint64 // hash of the purged bytes, if Emptied is set
	// ExpiryChanged is the timestamp of the last [Object.ChangeExpiry], or 0. After such a change,
	// HadExpiry says whether the value was written with an expiry time; see markerOf.
	ExpiryChanged Stamp
	HadExpiry     bool

	Tombstone bool // the write is a delete, and has no value
	IsBlind   bool // a concurrent blind value with a later timestamp hides this one; see blind.go
	// HidesExpiry means that Expires is from the default TTL of a cache; see VisibleExpiry.
	HidesExpiry bool
	Emptied     bool // the value has expired and its bytes were purged; see expiry.go
}

// Object is the state of a key on one replica. The zero Object has seen no writes. Siblings are
// sorted by dot, and Clock covers all of them. Objects are immutable, so they may share memory.
type Object struct {
	Clock    Clock
	Siblings []Sibling
}

// Policy determines how concurrent writes to a key are resolved.
type Policy uint8

const (
	KeepSiblings   Policy = iota // keep all until a later write replaces them
	LastWriterWins               // keep the write with the highest timestamp
	Linearizable                 // Paxos orders all writes, so none are concurrent
	Closed                       // reject writes while the bucket changes its policy
)

var policyNames = [...]string{"siblings", "lww", "linearizable", "closed"}

func (p Policy) String() string { return policyNames[p] }

// ParsePolicy returns the policy with the given name. It does not accept "closed", which a user
// cannot select.
func ParsePolicy(name string) (p Policy, ok bool) {
	i := slices.Index(policyNames[:Closed], name)
	return Policy(max(i, 0)), i >= 0
}

// MaxSiblings is the maximum number of siblings after a write. A write that would exceed it is
// rejected.
const MaxSiblings = 100

// A merge cannot be rejected, because the writes on both sides may have been acknowledged.
// Everything that replicas accept independently must therefore fit into one object, and each
// replica may use only a share of the limits; see ShareBytes.
const (
	// MaxMergedSiblings is the maximum number of siblings in an object. It allows MaxSiblings from
	// each of ring.MaxReplicas owners, and more than as many again from fallback replicas.
	MaxMergedSiblings = 4096
	// reservedClockBytes is the part of MaxBytes that is reserved for the clock: about 3,600
	// actors.
	reservedClockBytes = 64 << 10
)

// MaxBytes is the maximum size of an encoded object. It equals the storage engine's limit on the
// size of a value.
const MaxBytes = 8 << 20

// ShareBytes returns the maximum size of a key's siblings after a write on one of n replicas. With
// up to three replicas, a share holds the largest permitted value. With more replicas the share is
// smaller, so callers apply it only if there are several siblings. The value limit for clients thus
// does not depend on n.
func ShareBytes(n int) int { return (MaxBytes - reservedClockBytes) / max(n, 3) }

// SiblingsBytes returns an upper bound on the encoded size of the siblings.
func (o Object) SiblingsBytes() (n int) {
	for i := range o.Siblings {
		n += len(o.Siblings[i].Value) + maxSiblingHeaderBytes
		if o.Siblings[i].ExpiryChanged != 0 {
			n += maxExpiryChangeBytes
		}
	}
	return n
}

// Fits reports whether the object is within the limits for storage and transmission. The zero
// Object and an object with one value always are.
func (o Object) Fits() bool {
	return len(o.Siblings) <= MaxMergedSiblings && o.MaxEncodedBytes() <= MaxBytes
}

// MaxEncodedBytes returns an upper bound on the encoded size of the object.
func (o Object) MaxEncodedBytes() int {
	return maxObjectHeaderBytes + len(o.Clock)*maxClockEntryBytes + o.SiblingsBytes()
}

// Merge combines the objects of two replicas. A sibling survives if both objects have it, or if the
// object that lacks it has not seen it. Merge is commutative, associative and idempotent, so
// replicas converge in any order of delivery. The result may share memory with a and b.
func Merge(a, b Object, p Policy) Object { return (*Arena)(nil).Merge(a, b, p) }

// Merge is like the function [Merge], but takes memory from the arena.
func (ar *Arena) Merge(a, b Object, p Policy) Object {
	switch {
	case len(a.Clock) == 0:
		return b
	case len(b.Clock) == 0:
		return a
	}

	o := Object{Clock: ar.mergeClocks(a.Clock, b.Clock)}
	x, y := a.Siblings, b.Siblings
	if ar != nil {
		o.Siblings = ar.newSiblings(max(len(x), len(y)))
	}

	// Both lists are sorted by dot, so they can be walked in step.
	for len(x) > 0 || len(y) > 0 {
		switch {
		case len(y) == 0 || (len(x) > 0 && compareDots(x[0].Dot, y[0].Dot) < 0):
			// Only a has this sibling. If b has seen it, a later write has replaced it.
			if !b.Clock.Covers(x[0].Dot) {
				o.Siblings = append(o.Siblings, x[0])
			}
			x = x[1:]

		case len(x) == 0 || compareDots(y[0].Dot, x[0].Dot) < 0:
			// Only b has this sibling.
			if !a.Clock.Covers(y[0].Dot) {
				o.Siblings = append(o.Siblings, y[0])
			}
			y = y[1:]

		default:
			o.Siblings = append(o.Siblings, mergeCopies(x[0], y[0]))
			x, y = x[1:], y[1:]
		}
	}

	o.applyMarkers() // drops earlier attempts of a repeated write; see marker.go
	o.applyPolicy(p)
	return o
}

// Update returns the object after the write s. The clock seen is the write's causal context: what
// its client had read. The write replaces the siblings that this clock covers, and becomes a
// sibling of the others. The dot of s must be new.
func (o Object) Update(seen Clock, s Sibling, p Policy) Object {
	return (*Arena)(nil).Update(o, seen, s, p)
}

// Update is like [Object.Update], but takes memory from the arena.
func (ar *Arena) Update(o Object, seen Clock, s Sibling, p Policy) Object {
	next := Object{Clock: ar.clockWith(ar.mergeClocks(o.Clock, seen), s.Dot)}
	next.Siblings = ar.newSiblings(len(o.Siblings) + 1)
	for _, old := range o.Siblings {
		if !seen.Covers(old.Dot) {
			next.Siblings = append(next.Siblings, old)
		}
	}

	at, _ := slices.BinarySearchFunc(next.Siblings, s.Dot, func(x Sibling, d Dot) int {
		return compareDots(x.Dot, d)
	})
	next.Siblings = slices.Insert(next.Siblings, at, s)

	next.applyMarkers()
	next.applyPolicy(p)
	return next
}

// applyPolicy keeps only the sibling with the highest timestamp if p is LastWriterWins. The higher
// dot breaks a tie. The clock still covers the discarded siblings, so every replica that merges the
// object treats them as replaced. It modifies the list of siblings, which must not be shared yet.
func (o *Object) applyPolicy(p Policy) {
	if p != LastWriterWins || len(o.Siblings) < 2 {
		return
	}
	best := 0
	for i := range o.Siblings {
		if o.Siblings[i].Stamp >= o.Siblings[best].Stamp {
			best = i
		}
	}
	o.Siblings[0] = o.Siblings[best]
	clear(o.Siblings[1:])
	o.Siblings = o.Siblings[:1]
}

// Values returns the siblings that are neither tombstones nor hidden (see blind.go), newest first.
// It includes expired values that have not been purged yet.
func (o Object) Values() []Sibling { return o.ValuesAt(0) }

// ValuesAt is like [Object.Values], but omits the values that have expired at now, in Unix
// milliseconds.
func (o Object) ValuesAt(now int64) []Sibling {
	var live []Sibling
	last := o.lastBlind(now)
	for _, s := range o.Siblings {
		if !s.Tombstone && !s.expired(now) && !s.isHiddenBy(last) {
			live = append(live, s)
		}
	}
	if len(live) > 1 {
		slices.SortStableFunc(live, func(a, b Sibling) int {
			if a.Stamp != b.Stamp {
				return -compareStamps(a.Stamp, b.Stamp)
			}
			return compareDots(a.Dot, b.Dot)
		})
	}
	return live
}

// compareStamps orders two timestamps that differ.
func compareStamps(a, b Stamp) int {
	if a < b {
		return -1
	}
	return 1
}

// Deleted reports whether the object has siblings, and all of them are tombstones or purged values.
func (o Object) Deleted() bool {
	for _, s := range o.Siblings {
		if !s.Tombstone && !s.Emptied {
			return false
		}
	}
	return len(o.Siblings) > 0
}

// MaxStamp returns the highest timestamp among the siblings.
func (o Object) MaxStamp() (m Stamp) {
	for _, s := range o.Siblings {
		m = max(m, s.Stamp)
	}
	return m
}

// Encoding of an object. Numbers are minimal uvarints, and actors are 8 bytes little-endian:
//
//	format u8 = 1 | actors n | n × (actor, seq) | siblings m |
//	m × (index of the actor in the clock, seq, stamp, length × 2 + tombstone, value)
//
// This example is an object with the value "v", written as the first write of actor
// 0x0000000200000001:
//
//	01 01 0100000002000000 01 01 00 01 00 02 76
//
// The encoding is canonical, so equal objects have equal digests. An object with an expiring value
// uses expiringFormat instead, and flags.go extends both formats.
const objectFormat = 1

// AppendTo appends the encoding of the object.
func (o Object) AppendTo(dst []byte) []byte {
	format := o.format()
	if isExpiring(format) {
		return o.appendExpiring(dst, format, false)
	}
	dst = o.appendHead(dst, format)
	for i := range o.Siblings {
		s := &o.Siblings[i]
		dst = append(appendSize(o.appendHeader(dst, s, format), s), s.Value...)
	}
	return dst
}

// appendHead appends everything that precedes the siblings.
func (o *Object) appendHead(dst []byte, format byte) []byte {
	dst = appendClock(append(dst, format), o.Clock)
	return binary.AppendUvarint(dst, uint64(len(o.Siblings)))
}

// appendSize appends the length of a sibling's value, with the tombstone flag in the lowest bit.
func appendSize(dst []byte, s *Sibling) []byte {
	size := uint64(len(s.Value)) << 1
	if s.Tombstone {
		size |= 1
	}
	return binary.AppendUvarint(dst, size)
}

func appendClock(dst []byte, c Clock) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(c)))
	for _, d := range c {
		dst = binary.LittleEndian.AppendUint64(dst, uint64(d.Actor))
		dst = binary.AppendUvarint(dst, d.Seq)
	}
	return dst
}

// Digest returns a hash that is equal for equal objects. It is 0 only for the zero Object.
func (o Object) Digest() uint64 {
	format := o.format()
	switch {
	case len(o.Clock) == 0:
		return 0
	case isExpiring(format):
		return o.digestExpiring(format)
	}

	var d xxhash.Digest
	d.Reset()
	var space [128]byte
	d.Write(o.appendHead(space[:0], format))
	for i := range o.Siblings {
		s := &o.Siblings[i]
		d.Write(appendSize(o.appendHeader(space[:0], s, format), s))
		d.Write(s.Value)
	}
	return max(d.Sum64(), 1)
}

// DigestOf returns the [Object.Digest] of an encoded object. The encoding must be valid.
func DigestOf(encoding []byte) uint64 {
	if MayExpire(encoding) {
		if o, err := DecodeObject(encoding); err == nil {
			return o.Digest()
		}
	}
	return max(xxhash.Sum64(encoding), 1)
}

// ObjectError reports an invalid encoding of an object.
type ObjectError struct{ Reason string }

func (e *ObjectError) Error() string { return "invalid object encoding: " + e.Reason }

// Bounds on encoded sizes, excluding values. The decoder uses the minimums to reject impossible
// counts before it allocates. MaxEncodedBytes uses the maximums.
const (
	minClockEntryBytes    = 9
	minSiblingBytes       = 4
	maxClockEntryBytes    = 18
	maxSiblingHeaderBytes = 48
	maxObjectHeaderBytes  = 21
	maxExpiryChangeBytes  = 11
)

// DecodeObject decodes an object, whose values alias b. It accepts only canonical encodings, so
// [Object.AppendTo] reproduces b.
func DecodeObject(b []byte) (Object, error) { return (*Arena)(nil).DecodeObject(b) }

// DecodeObject is like the function [DecodeObject], but takes memory from the arena.
func (ar *Arena) DecodeObject(b []byte) (Object, error) {
	d := fields.Decoder{Rest: b}
	format := d.Byte()
	if format < objectFormat || format > flaggedExpiringFormat {
		d.Fail("unknown format")
	}

	var o Object
	o.Clock = ar.decodeClock(&d)
	n := d.Uvarint()
	if n > min(uint64(len(d.Rest)/minSiblingBytes), MaxMergedSiblings) {
		d.Fail("too many siblings")
		n = 0
	}
	if n > 0 {
		o.Siblings = ar.newSiblings(int(n))[:n]
	}

	for i := range o.Siblings {
		s := &o.Siblings[i]
		o.decodeHeader(&d, s, format)
		if isExpiring(format) {
			s.decodeExpiring(&d)
		} else {
			size := d.Uvarint()
			s.Tombstone = size&1 != 0
			s.decodeValue(&d, size>>1)
		}

		if d.Reason != "" {
			break
		}
		switch {
		case i > 0 && compareDots(o.Siblings[i-1].Dot, s.Dot) >= 0:
			d.Fail("siblings out of order")
		case s.Tombstone && (len(s.Value) > 0 || s.IsBlind):
			d.Fail("tombstone with a value")
		}
	}

	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason == "" && len(o.Clock) == 0 {
		d.Fail("empty clock")
	}
	if d.Reason == "" && format != o.format() {
		d.Fail("newer format than the object needs")
	}
	if d.Reason != "" {
		return Object{}, &ObjectError{d.Reason}
	}
	return o, nil
}

func (s *Sibling) decodeValue(d *fields.Decoder, size uint64) {
	if size > uint64(len(d.Rest)) {
		d.Fail("value longer than the object")
		return
	}
	s.Value = d.Take(int(size))
}

func (ar *Arena) decodeClock(d *fields.Decoder) Clock {
	n := d.Uvarint()
	if n > uint64(len(d.Rest)/minClockEntryBytes) {
		d.Fail("clock longer than its message")
		return nil
	}
	if n == 0 {
		return nil
	}

	c := ar.newClock(int(n))[:n]
	for i := range c {
		c[i] = Dot{Actor(d.Fixed64()), d.Uvarint()}
		isOutOfOrder := i > 0 && c[i].Actor <= c[i-1].Actor
		if d.Reason == "" && (c[i].Seq == 0 || isOutOfOrder) {
			d.Fail("clock out of order")
		}
	}
	return c
}
