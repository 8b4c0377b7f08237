package version

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/fields"
)

// An object is all that is known of one key: a dotted version vector set (Almeida et al., Scalable
// and Accurate Causality Tracking for Eventually Consistent Stores, 2014). Its clock says which
// writes have been seen, its siblings are those of them that no seen write has replaced. A dot that
// the clock covers and no sibling has belongs to a write that was replaced; that is what a replica
// which still has it learns from a merge.

// Stamp is a time by a hybrid logical clock (Kulkarni et al., 2014): milliseconds since 1970
// shifted by 16 bits, and a counter below. It decides between concurrent writes of a bucket that
// keeps only one, and orders siblings for people; nothing else.
type Stamp uint64

// Sibling is a write that nothing has replaced.
type Sibling struct {
	Dot       Dot
	Stamp     Stamp
	Tombstone bool // a delete; it has no value
	Value     []byte
	Expires   uint64 // when the value ends, in milliseconds since 1970; 0: never
	Emptied   bool   // it has ended and its bytes are gone: see expiry.go
	Sum       uint64 // if emptied: the hash of the bytes
}

// Object is what a replica knows of a key. The zero Object knows nothing. Siblings are sorted by
// their dots and the clock covers each of them. Objects are never changed in place.
type Object struct {
	Clock    Clock
	Siblings []Sibling
}

// Policy says what becomes of writes that have not seen each other.
type Policy uint8

const (
	KeepSiblings   Policy = iota // all are kept until a write has seen them
	LastWriterWins               // the one with the greatest stamp is kept
	Linearizable                 // there are none: a register orders all writes of a key
	Closed                       // nothing is written: the bucket is on its way to another policy
)

var policyNames = [...]string{"siblings", "lww", "linearizable", "closed"}

func (p Policy) String() string { return policyNames[p] }

// ParsePolicy reads the name of a policy that a bucket can have.
func ParsePolicy(name string) (p Policy, ok bool) {
	i := slices.Index(policyNames[:Closed], name)
	return Policy(max(i, 0)), i >= 0
}

// MaxSiblings bounds the siblings of a key: a write that would make more is refused.
const MaxSiblings = 100

// What owners took apart has to fit into one object when they meet, because all of it was
// acknowledged. So each takes its share only; see the shares of one value below.
const (
	// MaxMergedSiblings bounds the siblings of an object: MaxSiblings of each of MaxReplicas
	// owners, and more than as many again of others in their places.
	MaxMergedSiblings = 4096
	// reservedClockBytes is left for the clock: 3 600 actors.
	reservedClockBytes = 64 << 10
)

// MaxBytes bounds the encoding of an object: it is the largest value of the engine.
const MaxBytes = 8 << 20

// ShareBytes bounds what the siblings of a key may take after a write on one of n replicas. With up
// to three replicas the shares are as large as the largest value; with more, a value by itself may
// be larger than a share, so that what a client may write does not depend on n.
func ShareBytes(n int) int { return (MaxBytes - reservedClockBytes) / max(n, 3) }

// SiblingsBytes is what the siblings take in an encoding, or a little more.
func (o Object) SiblingsBytes() (n int) {
	for i := range o.Siblings {
		n += len(o.Siblings[i].Value) + maxSiblingHeaderBytes
	}
	return n
}

// Fits reports whether the object can be stored and sent. The zero Object and one value always do.
func (o Object) Fits() bool {
	return len(o.Siblings) <= MaxMergedSiblings && o.BytesMost() <= MaxBytes
}

// BytesMost is what the encoding takes, or a little more.
func (o Object) BytesMost() int {
	return maxObjectHeaderBytes + len(o.Clock)*maxClockEntryBytes + o.SiblingsBytes()
}

// Merge joins what two replicas know: a sibling stays when both have it, or when the other has not
// seen it. It is commutative, associative and idempotent. The result may share memory with both.
func Merge(a, b Object, p Policy) Object {
	switch {
	case len(a.Clock) == 0:
		return b
	case len(b.Clock) == 0:
		return a
	}
	o := Object{Clock: a.Clock.Merge(b.Clock)}
	x, y := a.Siblings, b.Siblings
	for len(x) > 0 || len(y) > 0 {
		switch {
		case len(y) == 0 || len(x) > 0 && compareDots(x[0].Dot, y[0].Dot) < 0:
			if !b.Clock.Covers(x[0].Dot) {
				o.Siblings = append(o.Siblings, x[0])
			}
			x = x[1:]
		case len(x) == 0 || compareDots(y[0].Dot, x[0].Dot) < 0:
			if !a.Clock.Covers(y[0].Dot) {
				o.Siblings = append(o.Siblings, y[0])
			}
			y = y[1:]
		default:
			both := x[0]
			if y[0].Emptied { // the bytes do not come back
				both = y[0]
			}
			o.Siblings = append(o.Siblings, both)
			x, y = x[1:], y[1:]
		}
	}
	o.applyPolicy(p)
	return o
}

// Update is the object after a write that had seen the writes that seen covers: it replaces those
// and stays beside the others. The dot of s must be a new one.
func (o Object) Update(seen Clock, s Sibling, p Policy) Object {
	next := Object{Clock: o.Clock.Merge(seen).With(s.Dot)}
	next.Siblings = make([]Sibling, 0, len(o.Siblings)+1)
	for _, old := range o.Siblings {
		if !seen.Covers(old.Dot) {
			next.Siblings = append(next.Siblings, old)
		}
	}
	at, _ := slices.BinarySearchFunc(next.Siblings, s.Dot, func(x Sibling, d Dot) int {
		return compareDots(x.Dot, d)
	})
	next.Siblings = slices.Insert(next.Siblings, at, s)
	next.applyPolicy(p)
	return next
}

// applyPolicy keeps one sibling where the policy wants that: the last by stamp, then by dot. The clock
// covers the others, which therefore count as replaced wherever the object comes.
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
	o.Siblings = []Sibling{o.Siblings[best]}
}

// Values are the siblings that are no tombstones, the one written last first, also those that have
// expired while their bytes are there.
func (o Object) Values() []Sibling { return o.ValuesAt(0) }

// ValuesAt are the values that there are at a time of day, in milliseconds since 1970.
func (o Object) ValuesAt(now int64) []Sibling {
	var live []Sibling
	for _, s := range o.Siblings {
		if !s.Tombstone && !s.expired(now) {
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

func compareStamps(a, b Stamp) int {
	if a < b {
		return -1
	}
	return 1
}

// Deleted reports whether all that is left are tombstones, and values whose bytes are gone.
func (o Object) Deleted() bool {
	for _, s := range o.Siblings {
		if !s.Tombstone && !s.Emptied {
			return false
		}
	}
	return len(o.Siblings) > 0
}

// MaxStamp is the greatest stamp of the siblings.
func (o Object) MaxStamp() (m Stamp) {
	for _, s := range o.Siblings {
		m = max(m, s.Stamp)
	}
	return m
}

// The encoding of an object. Numbers are uvarints in their shortest form, actors 8 bytes little
// endian:
//
//	format u8 = 1 | actors n | n × (actor, seq) | siblings m |
//	m × (index of the actor in the clock, seq, stamp, length × 2 + tombstone, value)
//
// An object with one value "v", written as the first by the actor 0x0000000200000001:
//
//	01 01 0100000002000000 01 01 00 01 00 02 76
//
// There is one encoding of an object, so equal objects have equal digests. An object with a value
// that expires has another format: see expiry.go.
const objectFormat = 1

// AppendTo appends the encoding.
func (o Object) AppendTo(dst []byte) []byte {
	if o.expires() {
		return o.appendExpiring(dst, false)
	}
	dst = append(dst, objectFormat)
	dst = appendClock(dst, o.Clock)
	dst = binary.AppendUvarint(dst, uint64(len(o.Siblings)))
	for i := range o.Siblings {
		s := &o.Siblings[i]
		dst = append(appendSize(o.appendHeader(dst, s), s), s.Value...)
	}
	return dst
}

// appendHeader appends which write a sibling is.
func (o *Object) appendHeader(dst []byte, s *Sibling) []byte {
	at, _ := slices.BinarySearchFunc(o.Clock, s.Dot.Actor, func(x Dot, a Actor) int {
		return compareDots(Dot{Actor: x.Actor}, Dot{Actor: a})
	})
	dst = binary.AppendUvarint(dst, uint64(at))
	dst = binary.AppendUvarint(dst, s.Dot.Seq)
	return binary.AppendUvarint(dst, uint64(s.Stamp))
}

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

// Digest is equal for equal objects, and 0 for the zero Object only.
func (o Object) Digest() uint64 {
	switch {
	case len(o.Clock) == 0:
		return 0
	case o.expires():
		return o.digestExpiring()
	}
	var d xxhash.Digest
	d.Reset()
	var space [128]byte
	b := append(space[:0], objectFormat)
	b = appendClock(b, o.Clock)
	b = binary.AppendUvarint(b, uint64(len(o.Siblings)))
	d.Write(b)
	for i := range o.Siblings {
		s := &o.Siblings[i]
		d.Write(appendSize(o.appendHeader(space[:0], s), s))
		d.Write(s.Value)
	}
	return max(d.Sum64(), 1)
}

// DigestOf is the digest of the object with an encoding that DecodeObject accepts.
func DigestOf(encoding []byte) uint64 {
	if MayExpire(encoding) {
		if o, err := DecodeObject(encoding); err == nil {
			return o.Digest()
		}
	}
	return max(xxhash.Sum64(encoding), 1)
}

// ObjectError says why bytes are no encoding of an object.
type ObjectError struct{ Reason string }

func (e *ObjectError) Error() string { return "invalid object encoding: " + e.Reason }

// The fewest bytes that an entry of a clock and a sibling take, which a count is compared with, and
// the most, without a value. An object by itself takes maxObjectHeaderBytes.
const (
	minClockEntryBytes    = 9
	minSiblingBytes       = 4
	maxClockEntryBytes    = 18
	maxSiblingHeaderBytes = 48
	maxObjectHeaderBytes  = 21
)

// DecodeObject reads an encoding. Values are parts of b. What it accepts, AppendTo makes again.
func DecodeObject(b []byte) (Object, error) {
	d := fields.Decoder{Rest: b}
	format := d.Byte()
	if format != objectFormat && format != expiringFormat {
		d.Fail("unknown format")
	}
	var o Object
	o.Clock = decodeClock(&d)
	n := d.Uvarint()
	if n > min(uint64(len(d.Rest)/minSiblingBytes), MaxMergedSiblings) {
		d.Fail("too many siblings")
		n = 0
	}
	if n > 0 {
		o.Siblings = make([]Sibling, n)
	}
	for i := range o.Siblings {
		s := &o.Siblings[i]
		at := d.Uvarint()
		s.Dot.Seq, s.Stamp = d.Uvarint(), Stamp(d.Uvarint())
		if format == expiringFormat {
			s.decodeExpiring(&d)
		} else {
			size := d.Uvarint()
			s.Tombstone = size&1 != 0
			s.decodeValue(&d, size>>1)
		}
		if d.Reason != "" {
			break
		}
		if at >= uint64(len(o.Clock)) {
			d.Fail("sibling of an unknown actor")
			break
		}
		s.Dot.Actor = o.Clock[at].Actor
		switch {
		case s.Dot.Seq == 0 || s.Dot.Seq > o.Clock[at].Seq:
			d.Fail("sibling that the clock does not cover")
		case i > 0 && compareDots(o.Siblings[i-1].Dot, s.Dot) >= 0:
			d.Fail("siblings out of order")
		case s.Tombstone && len(s.Value) > 0:
			d.Fail("tombstone with a value")
		}
	}
	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason == "" && len(o.Clock) == 0 {
		d.Fail("empty clock")
	}
	if d.Reason == "" && format == expiringFormat && !o.expires() {
		d.Fail("expiring format without an expiring value")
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

func decodeClock(d *fields.Decoder) Clock {
	n := d.Uvarint()
	if n > uint64(len(d.Rest)/minClockEntryBytes) {
		d.Fail("clock longer than its message")
		return nil
	}
	if n == 0 {
		return nil
	}
	c := make(Clock, n)
	for i := range c {
		c[i] = Dot{Actor(d.Fixed64()), d.Uvarint()}
		if d.Reason == "" && (c[i].Seq == 0 || i > 0 && c[i].Actor <= c[i-1].Actor) {
			d.Fail("clock out of order")
		}
	}
	return c
}

// A context is what a client gets with a read and gives back with a write, to say what the write
// has seen: the clock of the object, in a form that it cannot make by itself or mix up.
//
//	format u8 = 1 | clock | stamp uvarint | checksum u64 little endian
//
// The stamp is the greatest of what was read: that of the write has to be above it, or where only
// the last write is kept, one could win over another that has seen it, and replicas that merge in
// different orders would end up with different ones. The checksum is the xxhash64 of the identity
// of the cluster, all before it and the key: dots count per partition, so the context of another
// key would claim what nobody has seen. It is refused, as is one of another cluster, or one that
// was cut or changed by accident. Someone who wants to deceive can, and harms only keys that he may
// write anyway.
const contextFormat = 1

// ContextError reports an invalid causal context. The CLI, including released versions, selects a
// hint by the prefix of the message.
type ContextError struct{ Reason string }

func (e *ContextError) Error() string { return "replication: context: " + e.Reason } // wire value

// EncodeContext makes the context of a clock, which may be empty, and the greatest stamp below it.
func EncodeContext(c Clock, newest Stamp, cluster uint64, key []byte) []byte {
	return AppendContext(make([]byte, 0, 20+len(c)*(minClockEntryBytes+2)+8), c, newest, cluster, key)
}

// AppendContext appends what EncodeContext makes.
func AppendContext(dst []byte, c Clock, newest Stamp, cluster uint64, key []byte) []byte {
	b := appendClock(append(dst, contextFormat), c)
	b = binary.AppendUvarint(b, uint64(newest))
	return binary.LittleEndian.AppendUint64(b, contextSum(b[len(dst):], cluster, key))
}

func contextSum(b []byte, cluster uint64, key []byte) uint64 {
	var d xxhash.Digest
	d.ResetWithSeed(cluster)
	d.Write(b)
	d.Write(key)
	return d.Sum64()
}

// DecodeContext reads what EncodeContext made for the same cluster. That of a node by itself has
// seen nothing.
func DecodeContext(b []byte, cluster uint64, key []byte) (c Clock, newest Stamp, err error) {
	if len(b) > 0 && b[0] == seenFormat {
		_, err := DecodeSeen(b, key)
		return nil, 0, err
	}
	if len(b) < 11 {
		return nil, 0, &ContextError{fmt.Sprintf("too short (%d bytes)", len(b))}
	}
	body := b[:len(b)-8]
	if binary.LittleEndian.Uint64(b[len(body):]) != contextSum(body, cluster, key) {
		return nil, 0, &ContextError{"checksum mismatch; the context is truncated, was modified, " +
			"or belongs to another key or cluster"}
	}
	d := fields.Decoder{Rest: body}
	if d.Byte() != contextFormat {
		d.Fail("unknown format")
	}
	c, newest = decodeClock(&d), Stamp(d.Uvarint())
	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return nil, 0, &ContextError{d.Reason}
	}
	return c, newest, nil
}
