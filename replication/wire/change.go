package wire

import (
	"encoding/binary"
	"errors"
	"fmt"

	"kvd/replication/fields"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Change is what a request of KindChange does to one key of a linearizable bucket: if a condition
// is met, and at once. When the value ends is said in Op, as for a write.
type Change struct {
	Do    Do
	If    If
	Have  []byte // IfValue: the value that the key has to have
	At    uint64 // IfVersion: its version; IfRevision: its revision
	Value []byte // DoPut
	By    int64  // DoAdd
	// Canonical makes DoAdd refuse a number with a plus sign or leading zeros, and "-0".
	Canonical bool
}

// Do says what a Change does. The values are part of the wire format.
type Do uint8

const (
	DoPut    Do = 0
	DoDelete Do = 1
	// DoAdd adds to a whole number in decimal digits, which is 0 if there is none. The value ends
	// when it did before, unless the request says otherwise.
	DoAdd Do = 2
)

// If is the condition of a Change. The values are part of the wire format.
type If uint8

const (
	Always    If = 0
	IfAbsent  If = 1 // the key has no value
	IfPresent If = 2
	IfValue   If = 3
	IfVersion If = 4 // nothing has changed the value since; version 0 is no value
	// IfRevision is met while the key has the Revision that a Detail reported. A delete under this
	// condition counts as a change even if the key is absent.
	IfRevision If = 5
)

// Outcome is what a key has after a request of KindChange. It answers one that was done, and one
// whose condition was not met:
//
//	version uvarint | node u32 | what u8 | if what is 1: value field, expires uvarint
type Outcome struct {
	// Version of the value: 0 if there is none. Each change of a key has a greater one than all
	// before, also if the key was deleted in between.
	Version uint64
	// Node is the number of the node that decides about changes of the key, and of others of its
	// partition: the next is best sent there.
	Node uint32
	// HasValue says that the value is told: what a DoAdd has made, or what there is instead of what
	// the condition wants.
	HasValue bool
	Value    []byte
	Expires  uint64 // when it ends, in milliseconds since 1970; 0: never
}

// ConditionError says that the condition of a change was not met, and what the key has instead.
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
	// ErrNotLinearizable refuses a condition or a counter where it could not be kept, because the
	// key is in no linearizable bucket. Nothing was changed.
	ErrNotLinearizable = errors.New("conditions and counters need a linearizable bucket")
	// ErrNoNumber refuses to add to a value that is no whole number in decimal digits, ErrOverflow
	// a sum beyond 64 bits. Nothing was changed.
	ErrNoNumber = errors.New("the value is not an integer")
	ErrOverflow = errors.New("the sum overflows a 64-bit integer")
	// ErrFuture refuses a condition on a version that no key has had yet. Nothing was changed.
	ErrFuture = errors.New("the version in the condition has not been assigned yet")
)

// NotLinearizableAlone is what a node by itself says, which has one linearizable bucket.
func NotLinearizableAlone() error {
	return fmt.Errorf("%w: on a standalone node, use a key that begins with %s/",
		ErrNotLinearizable, ring.Atomic)
}

// HolderError refuses a change because another node decides about it: ask that one. Nothing was
// changed.
type HolderError struct{ Node uint32 }

func (e *HolderError) Error() string {
	return fmt.Sprintf("node %08x is the partition leader for this key", e.Node)
}

// A request of KindChange, after the epoch:
//
//	flags u8 | do u8 | if u8 | key field
//	| IfValue: value field; IfVersion, IfRevision: uvarint
//	| DoPut: value field; DoAdd: zigzag varint | expiry uvarint, as a write has it
func (o *Op) appendChange(dst []byte, flags byte) []byte {
	m := &o.Make
	if m.Canonical {
		flags |= opCanonical
	}
	dst = append(dst, flags, byte(m.Do), byte(m.If))
	dst = fields.AppendField(dst, o.Key)
	switch m.If {
	case IfValue:
		dst = fields.AppendField(dst, m.Have)
	case IfVersion, IfRevision:
		dst = binary.AppendUvarint(dst, m.At)
	}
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
	m.Do, m.If = Do(d.Byte()), If(d.Byte())
	if m.Do > DoAdd || m.If > IfRevision {
		d.Fail("unknown change")
	}
	o.Key = d.Field()
	switch m.If {
	case IfValue:
		m.Have = d.Field()
	case IfVersion, IfRevision:
		m.At = d.Uvarint()
	}
	switch m.Do {
	case DoPut:
		m.Value = d.Field()
	case DoAdd:
		m.By = d.varint()
	case DoDelete:
		o.Tombstone = true // nothing of it can end
	}
	d.expiry(o, flags)
	o.Tombstone = false
}

// AppendOutcome appends the answer to a change that was done.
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
	o.Version, o.Node = d.Uvarint(), d.Fixed32()
	switch d.Byte() {
	case 0:
	case 1:
		o.HasValue = true
		o.Value, o.Expires = d.Field(), d.Uvarint()
	default:
		d.Fail("invalid value marker")
	}
	return o
}

// DecodeOutcome reads what follows the status of a change that was done. The value is a part of
// body.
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

// A read or a write of a key of a linearizable bucket returns its version in place of a context:
//
//	02 | version uvarint
const versionFormat = 2

// VersionOf returns the version that came in place of a context. ok is false if the key is in no
// linearizable bucket.
func VersionOf(context []byte) (at uint64, ok bool) {
	d := Decode(context)
	if d.Byte() != versionFormat {
		return 0, false
	}
	at = d.Uvarint()
	return at, d.Reason == "" && len(d.Rest) == 0
}

// AppendReadOutcome appends the answer to a read of a key of a linearizable bucket.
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

// AppendWriteOutcome appends the answer to a write of such a key.
func AppendWriteOutcome(dst []byte, o *Outcome) []byte {
	return appendVersion(append(dst, byte(StatusOK)), o)
}

// ContextOf returns what comes in place of a context for a version.
func ContextOf(version uint64) []byte {
	return binary.AppendUvarint([]byte{versionFormat}, version)
}

func appendVersion(dst []byte, o *Outcome) []byte {
	dst = binary.AppendUvarint(fields.AppendField(dst, ContextOf(o.Version)), 1)
	return binary.LittleEndian.AppendUint32(dst, o.Node)
}
