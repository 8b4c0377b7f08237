package version

import (
	"encoding/binary"
	"slices"
)

// Stub is an object without the bytes of its values. It stays on the local disk when the object is
// tiered to an object store, so that a write that replaces all values needs no remote read.
//
//	format u8 = 1 | digest of the object u64 little endian | the object, each value of length 0
//
// This example is the stub of an object with the value "v", written as the first write of actor
// 0x0000000200000001:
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

// AppendStub appends the encoded stub of the object.
func (o Object) AppendStub(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(append(dst, stubFormat), o.Digest())
	o.Siblings = slices.Clone(o.Siblings)
	for i := range o.Siblings {
		o.Siblings[i].Value = nil
	}
	return o.AppendTo(dst)
}

// DecodeStub decodes the output of [Object.AppendStub].
func DecodeStub(b []byte) (Stub, error) {
	if len(b) < stubHeaderBytes || b[0] != stubFormat {
		return Stub{}, &ObjectError{"unknown stub format"}
	}
	o, err := DecodeObject(b[stubHeaderBytes:])
	return Stub{o, binary.LittleEndian.Uint64(b[1:])}, err
}

// Merge applies [Merge] to the stubbed object and another object. ok is false if the result
// contains a value whose bytes only the stubbed object has, or may be wrong (see seemsVoid). The
// caller must then read the full object.
func (s Stub) Merge(other Object, p Policy) (next Object, ok bool) {
	next = Merge(other, s.Object, p) // for a shared sibling, Merge takes the bytes from other
	return next, !s.needsRemoteValue(next, other) && !s.seemsVoid(other.Clock)
}

// Update applies [Object.Update] to the stubbed object. ok is false if the write does not replace
// all of its values. The caller must then read the full object.
func (s Stub) Update(seen Clock, write Sibling, p Policy) (next Object, ok bool) {
	next = s.Object.Update(seen, write, p)
	return next, !s.needsRemoteValue(next, Object{}) && !s.seemsVoid(seen)
}

// needsRemoteValue reports whether next retains a value of the stubbed object whose bytes other
// does not supply.
func (s Stub) needsRemoteValue(next, other Object) bool {
	return slices.ContainsFunc(next.Siblings, func(x Sibling) bool {
		suppliesBytes := func(y Sibling) bool { return y.Dot == x.Dot && !y.Emptied }
		return !x.Tombstone && !x.Emptied && s.Object.has(x.Dot) &&
			!slices.ContainsFunc(other.Siblings, suppliesBytes)
	})
}

// seemsVoid reports whether a marker matches a value of the stub. A marker is a clock entry that
// drops the siblings with a given value; see marker.go. A stub's values all appear empty, so a
// marker for the empty value would drop them wrongly, and only the full object can decide.
func (s Stub) seemsVoid(other Clock) bool {
	return slices.ContainsFunc(s.Object.Siblings, other.voids) ||
		slices.ContainsFunc(s.Object.Siblings, s.Object.Clock.voids)
}

func (o *Object) has(d Dot) bool {
	_, found := slices.BinarySearchFunc(o.Siblings, d, func(x Sibling, d Dot) int {
		return compareDots(x.Dot, d)
	})
	return found
}
