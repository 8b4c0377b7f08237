// Package fields encodes and decodes the primitive types of kvd's messages and stored records:
// single bytes, unsigned varints in their shortest form, little-endian integers of fixed size, and
// fields. A field is a varint length followed by that many bytes. The field "ab" followed by the
// varint 300 is encoded as:
//
//	02 61 62  ac 02
//
// A [Decoder] records the first failure in its Reason, so the caller can read a whole message and
// check for an error once. It is not safe for concurrent use.
package fields

import "encoding/binary"

// AppendField appends the length of a field, as a uvarint, and the field.
func AppendField(dst, field []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(field)))
	return append(dst, field...)
}

// Decoder reads a message from its front. The first failure sticks: later reads give zeros.
// Lengths are only ever compared with what is really there.
type Decoder struct {
	Rest   []byte // what was not read yet
	Reason string // of the first failure; "" if there was none
}

// Fail notes why the message is none, unless that is known already.
func (d *Decoder) Fail(reason string) {
	if d.Reason == "" {
		d.Reason = reason
	}
	d.Rest = nil
}

// Byte reads one byte.
func (d *Decoder) Byte() byte {
	if len(d.Rest) == 0 {
		d.Fail("truncated")
		return 0
	}
	b := d.Rest[0]
	d.Rest = d.Rest[1:]
	return b
}

// Uvarint reads a number, and refuses a form that is longer than it has to be.
func (d *Decoder) Uvarint() uint64 {
	v, n := binary.Uvarint(d.Rest)
	if n <= 0 {
		d.Fail("truncated or overlong number")
		return 0
	}
	if n > 1 && d.Rest[n-1] == 0 {
		d.Fail("number not in its shortest form")
		return 0
	}
	d.Rest = d.Rest[n:]
	return v
}

// Field reads a field. It is part of the message.
func (d *Decoder) Field() []byte {
	n := d.Uvarint()
	if n > uint64(len(d.Rest)) {
		d.Fail("field longer than the message")
		return nil
	}
	field := d.Rest[:n:n]
	d.Rest = d.Rest[n:]
	return field
}

// Fixed32 reads four bytes.
func (d *Decoder) Fixed32() uint32 {
	if b := d.Take(4); b != nil {
		return binary.LittleEndian.Uint32(b)
	}
	return 0
}

// Fixed64 reads eight bytes.
func (d *Decoder) Fixed64() uint64 {
	if b := d.Take(8); b != nil {
		return binary.LittleEndian.Uint64(b)
	}
	return 0
}

// Take reads n bytes. They are part of the message.
func (d *Decoder) Take(n int) []byte {
	if len(d.Rest) < n {
		d.Fail("truncated")
		return nil
	}
	b := d.Rest[:n:n]
	d.Rest = d.Rest[n:]
	return b
}
