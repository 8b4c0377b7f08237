package version

import (
	"encoding/binary"
	"slices"
)

// Stub is an object without the bytes of its values: what stays on the disk of one that is in an
// object store. It is enough for a write that replaces all these values.
//
//	format u8 = 1 | digest of the object u64 little endian | the object, each value of length 0
//
// That of the object with one value "v", written as the first by the actor 0x0000000200000001:
//
//	01 bb6440f91db96677 01 01 0100000002000000 01 01 00 01 00 00
type Stub struct {
	Object Object
	Digest uint64
}

const (
	stubFormat      = 1
	stubHeaderBytes = 9
)

// AppendStub appends the stub of the object.
func (o Object) AppendStub(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(append(dst, stubFormat), o.Digest())
	o.Siblings = slices.Clone(o.Siblings)
	for i := range o.Siblings {
		o.Siblings[i].Value = nil
	}
	return o.AppendTo(dst)
}

// DecodeStub reads what AppendStub has made.
func DecodeStub(b []byte) (Stub, error) {
	if len(b) < stubHeaderBytes || b[0] != stubFormat {
		return Stub{}, &ObjectError{"unknown stub format"}
	}
	o, err := DecodeObject(b[stubHeaderBytes:])
	return Stub{o, binary.LittleEndian.Uint64(b[1:])}, err
}

// Merge is [Merge] of the object with another one. ok is false if the result has a value that only
// the object has.
func (s Stub) Merge(other Object, p Policy) (next Object, ok bool) {
	next = Merge(other, s.Object, p) // of what both have, the bytes of the first are taken
	return next, !s.needsRemoteValue(next, other)
}

// Update is [Object.Update] of the object. ok is false if one of its values stays.
func (s Stub) Update(seen Clock, write Sibling, p Policy) (next Object, ok bool) {
	next = s.Object.Update(seen, write, p)
	return next, !s.needsRemoteValue(next, Object{})
}

// needsRemoteValue reports whether next has a value of the object whose bytes have not come with other.
func (s Stub) needsRemoteValue(next, other Object) bool {
	return slices.ContainsFunc(next.Siblings, func(x Sibling) bool {
		return !x.Tombstone && !x.Emptied && s.Object.has(x.Dot) && !other.has(x.Dot)
	})
}

func (o *Object) has(d Dot) bool {
	_, found := slices.BinarySearchFunc(o.Siblings, d, func(x Sibling, d Dot) int {
		return compareDots(x.Dot, d)
	})
	return found
}
