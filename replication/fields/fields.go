// Package fields encodes and decodes the primitive types of kvd's messages and stored records:
// single bytes, unsigned varints in their shortest form, little-endian integers of fixed size, and
// fields. The package is not part of the stable API; applications use [kvd/replication/client]. A
// field is a varint length followed by that many bytes. The field "ab" followed by the varint 300
// is encoded as:
//
//	02 61 62  ac 02
//
// A [Decoder] records the first failure in its Reason, so the caller can read a whole message and
// check for an error once. It is not safe for concurrent use.
package fields

import "encoding/binary"

// AppendField appends the length of field as a uvarint, followed by field.
func AppendField(dst, field []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(field)))
	return append(dst, field...)
}

// Decoder consumes a message from the front. After the first failure, all reads return zero values.
// It never allocates based on a length in the message, so it is safe for untrusted input.
type Decoder struct {
	Rest   []byte // the unread part of the message
	Reason string // the first failure, or "" if there was none
}

// Fail marks the message as malformed and discards the rest. The first reason is kept.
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

// Uvarint reads an unsigned varint. It rejects any encoding other than the shortest.
func (d *Decoder) Uvarint() uint64 {
	if len(d.Rest) > 0 && d.Rest[0] < 0x80 {
		v := d.Rest[0]
		d.Rest = d.Rest[1:]
		return uint64(v)
	}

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

// Field reads a length-prefixed field. The result aliases the message.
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

// Fixed32 reads a little-endian uint32.
func (d *Decoder) Fixed32() uint32 {
	if b := d.Take(4); b != nil {
		return binary.LittleEndian.Uint32(b)
	}
	return 0
}

// Fixed64 reads a little-endian uint64.
func (d *Decoder) Fixed64() uint64 {
	if b := d.Take(8); b != nil {
		return binary.LittleEndian.Uint64(b)
	}
	return 0
}

// Take reads n bytes. The result aliases the message.
func (d *Decoder) Take(n int) []byte {
	if len(d.Rest) < n {
		d.Fail("truncated")
		return nil
	}
	b := d.Rest[:n:n]
	d.Rest = d.Rest[n:]
	return b
}
