package wire

import (
	"encoding/binary"
	"errors"
	"fmt"

	"kvd/replication/fields"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Change is the atomic, conditional operation of a KindChange request on one key of a linearizable
// bucket. The expiry is set in the Op, as for a write.
type Change struct {
	Do    Do
	If    If
	Have  []byte // IfValue: the expected value
	At    uint64 // the expected version or revision, or the bound, which is an int64
	Value []byte // DoPut
	By    int64  // DoAdd
	// Canonical makes DoAdd refuse a number with a plus sign or leading zeros, and "-0".
	Canonical bool
}

// Do is the operation of a Change. The values are part of the wire format.
type Do uint8

const (
	DoPut    Do = 0
	DoDelete Do = 1
	// DoAdd adds to a decimal integer; a key without a value counts as 0. The value keeps its
	// expiry time unless the request sets one.
	DoAdd Do = 2
	// DoExpire gives the value the expiry of the request. It needs ring.HasNewFeatures, and a
	// condition. A key without a value meets none.
	DoExpire Do = 3
)

// If is the condition of a Change. The values are part of the wire format.
type If uint8

const (
	Always    If = 0
	IfAbsent  If = 1 // the key has no value
	IfPresent If = 2
	IfValue   If = 3
	IfVersion If = 4 // the version is unchanged; version 0 means no value
	// IfRevision is met while the key has the Revision that a Detail reported. A revision equals
	// the version if the key has a value. For an absent key, it also reveals that the key has been
	// created and deleted again. A delete under this condition counts as a change even if the key
	// is absent.
	IfRevision If = 5
	// IfAtLeast and IfAtMost compare a decimal integer with a bound; see number.go.
	IfAtLeast If = 6
	IfAtMost  If = 7
)

// Outcome is the state of a key after a KindChange request. It is returned both on success and when
// the condition was not met:
//
//	version uvarint | node u32 | what u8 | if what is 1: value field, expires uvarint
type Outcome struct {
	// Version is the version of the value, or 0 if there is none. It increases with every change of
	// the key, even across deletes.
	Version uint64
	// Node is the number of the partition leader. The next change of any key in the partition is
	// best sent there.
	Node uint32
	// HasValue means that Value is set: to the result of a DoAdd, or to the current value if the
	// condition was not met.
	HasValue bool
	Value    []byte
	Expires  uint64 // expiry time in Unix milliseconds; 0 means never
}

// ConditionError reports that a condition was not met, along with the current state of the key.
// Nothing was changed. It matches ErrCondition.
type ConditionError struct{ Outcome }

func (e *ConditionError) Error() string {
	if e.Version == 0 {
		return "condition not met: the key has no value"
	}
	return fmt.Sprintf("condition not met: the key has a value with version %d", e.Version)
}

func (e *ConditionError) Unwrap() error { return ErrCondition }

var (
	ErrCondition = errors.New("condition not met")
	// ErrNotLinearizable rejects a condition or a counter on a key that is not in a linearizable
	// bucket. Nothing was changed.
	ErrNotLinearizable = errors.New("conditions and counters need a linearizable bucket")
	// ErrNoNumber rejects adding to a value that is not a decimal integer. ErrOverflow rejects a
	// sum that does not fit in 64 bits. Nothing was changed.
	ErrNoNumber = errors.New("the value is not an integer")
	ErrOverflow = errors.New("the sum overflows a 64-bit integer")
	// ErrFuture rejects a condition on a version that has not been assigned. Nothing was changed.
	ErrFuture = errors.New("the version in the condition has not been assigned yet")
)

// NotLinearizableStandalone returns ErrNotLinearizable with advice for a standalone node, whose
// only linearizable bucket by default is ring.Atomic.
func NotLinearizableStandalone() error {
	return fmt.Errorf("%w: on a standalone node, use a key that begins with %s/, or create "+
		"another such bucket with: kvd bucket set NAME linearizable",
		ErrNotLinearizable, ring.Atomic)
}

// NotLeaderError redirects a change to the partition leader. Nothing was changed.
type NotLeaderError struct{ Node uint32 }

func (e *NotLeaderError) Error() string {
	return fmt.Sprintf("node %08x is the partition leader for this key", e.Node)
}

// appendChange appends the part of a KindChange request that follows the epoch:
//
//	flags u8 | do u8 | if u8 | key field
//	| IfValue: value field; IfVersion, IfRevision: uvarint; IfAtLeast, IfAtMost: zigzag varint
//	| DoPut: value field; DoAdd: zigzag varint | expiry uvarint, as a write has it
func (o *Op) appendChange(dst []byte, flags byte) []byte {
	m := &o.Make
	if m.Canonical {
		flags |= opCanonical
	}

	dst = append(dst, flags, byte(m.Do), byte(m.If))
	dst = appendOperand(fields.AppendField(dst, o.Key), m.If, m.Have, m.At)

	switch m.Do {
	case DoPut:
		dst = fields.AppendField(dst, m.Value)
	case DoAdd:
		dst = binary.AppendVarint(dst, m.By)
	}

	if end := max(o.TTL, o.Expires); end > 0 {
		dst = binary.AppendUvarint(dst, end)
	}
	return dst
}

func (d *Decoder) change(o *Op) {
	m := &o.Make
	flags := d.opFlags(o, opExpires|opTTL|opCanonical)
	m.Canonical = flags&opCanonical != 0
	m.Do = Do(d.Byte())
	m.If = If(d.Byte())
	if m.Do > DoExpire || (m.Do == DoExpire && m.If == Always) {
		d.Fail("unknown change")
	}

	o.Key = d.Field()
	m.Have, m.At = d.operand(m.If)

	switch m.Do {
	case DoPut:
		m.Value = d.Field()
	case DoAdd:
		m.By = d.varint()
	case DoDelete:
		o.Tombstone = true // makes d.expiry reject an expiry on a delete
	}
	d.expiry(o, flags)
	o.Tombstone = false
}

// appendOperand appends the operand of a condition.
func appendOperand(dst []byte, condition If, have []byte, at uint64) []byte {
	switch condition {
	case IfValue:
		return fields.AppendField(dst, have)
	case IfVersion, IfRevision:
		return binary.AppendUvarint(dst, at)
	case IfAtLeast, IfAtMost:
		return binary.AppendVarint(dst, int64(at))
	}
	return dst
}

func (d *Decoder) operand(condition If) (have []byte, at uint64) {
	switch condition {
	case Always, IfAbsent, IfPresent:
		// These conditions have no operand.
	case IfValue:
		have = d.Field()
	case IfVersion, IfRevision:
		at = d.Uvarint()
	case IfAtLeast, IfAtMost:
		at = uint64(d.varint())
	default:
		d.Fail("unknown condition")
	}
	return have, at
}

// AppendOutcome appends the response to a successful change.
func AppendOutcome(dst []byte, o *Outcome) []byte {
	return o.appendTo(append(dst, byte(StatusOK)))
}

func (o *Outcome) appendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, o.Version)
	dst = binary.LittleEndian.AppendUint32(dst, o.Node)
	if !o.HasValue {
		return append(dst, 0)
	}
	dst = fields.AppendField(append(dst, 1), o.Value)
	return binary.AppendUvarint(dst, o.Expires)
}

func (d *Decoder) outcome() (o Outcome) {
	o.Version = d.Uvarint()
	o.Node = d.Fixed32()
	switch d.Byte() {
	case 0:
		// No value follows.
	case 1:
		o.HasValue = true
		o.Value = d.Field()
		o.Expires = d.Uvarint()
	default:
		d.Fail("invalid value marker")
	}
	return o
}

// DecodeOutcome decodes the response body of a successful change. The value aliases body.
func DecodeOutcome(body []byte) (Outcome, error) {
	d := Decode(body)
	o := d.outcome()
	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return Outcome{}, &MessageError{Kind: KindChange, Reason: d.Reason}
	}
	return o, nil
}

// versionFormat is the first byte of the context that a linearizable bucket returns. That context
// holds the key's version instead of a vector clock:
//
//	02 | version uvarint
const versionFormat = 2

// VersionOf returns the version that a linearizable bucket sends in place of a causal context. ok
// is false if the context is not from a linearizable bucket.
func VersionOf(context []byte) (at uint64, ok bool) {
	d := Decode(context)
	if d.Byte() != versionFormat {
		return 0, false
	}
	at = d.Uvarint()
	return at, d.Reason == "" && len(d.Rest) == 0
}

// AppendReadOutcome appends the response to a read in a linearizable bucket.
func AppendReadOutcome(dst []byte, op *Op, o *Outcome) []byte {
	var values []version.Sibling
	if o.HasValue {
		values = []version.Sibling{{Value: o.Value, Expires: o.Expires}}
	}
	dst = appendValues(append(dst, byte(StatusOK)), values)
	dst = appendVersion(dst, o)
	if op.TellExpiry {
		dst = appendExpiry(dst, values)
	}
	return dst
}

// AppendWriteOutcome appends the response to a write in a linearizable bucket.
func AppendWriteOutcome(dst []byte, o *Outcome) []byte {
	return appendVersion(append(dst, byte(StatusOK)), o)
}

// ContextOf encodes a version for use in place of a causal context.
func ContextOf(version uint64) []byte {
	return binary.AppendUvarint([]byte{versionFormat}, version)
}

// appendVersion appends the context and the list of nodes as in any response to a read or a write.
// The context is the version, and the list has one node, the partition leader.
func appendVersion(dst []byte, o *Outcome) []byte {
	dst = binary.AppendUvarint(fields.AppendField(dst, ContextOf(o.Version)), 1)
	return binary.LittleEndian.AppendUint32(dst, o.Node)
}
