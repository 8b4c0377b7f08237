package feed

import (
	"encoding/binary"
	"iter"
	"math/bits"

	"kvd/replication/fields"
	"kvd/replication/ring"
)

// Set is a set of partitions.
type Set [ring.Partitions / 64]uint64

// allPartitions returns the set of all partitions.
func allPartitions() (s Set) {
	for i := range s {
		s[i] = ^uint64(0)
	}
	return s
}

// Has reports whether part is in the set.
func (s *Set) Has(part ring.Partition) bool { return s[part/64]>>(part%64)&1 != 0 }

// Add adds part to the set.
func (s *Set) Add(part ring.Partition) { s[part/64] |= 1 << (part % 64) }

// IsEmpty reports whether the set has no partition.
func (s Set) IsEmpty() bool { return s == Set{} }

func (s Set) union(o Set) Set {
	for i := range s {
		s[i] |= o[i]
	}
	return s
}

func (s Set) without(o Set) Set {
	for i := range s {
		s[i] &^= o[i]
	}
	return s
}

func (s Set) intersect(o Set) Set { return s.without(s.without(o)) }

// All returns the partitions in ascending order.
func (s Set) All() iter.Seq[ring.Partition] {
	return func(yield func(ring.Partition) bool) {
		for i, word := range s {
			for ; word != 0; word &= word - 1 {
				if !yield(ring.Partition(64*i + bits.TrailingZeros64(word))) {
					return
				}
			}
		}
	}
}

const bitmapBytes = ring.Partitions / 8

// encode returns the set as a bitmap or, if that is shorter, as a list of u16. The decoder tells
// the two apart by their length, so a list must be shorter than bitmapBytes.
func (s Set) encode() (b []byte) {
	for part := range s.All() {
		b = binary.LittleEndian.AppendUint16(b, uint16(part))
		if len(b) == bitmapBytes {
			b, _ = binary.Append(b[:0], binary.LittleEndian, s[:]) // the type has a fixed size
			break
		}
	}
	return b
}

func appendSet(dst []byte, s Set) []byte { return fields.AppendField(dst, s.encode()) }

func (d *decoder) set() Set {
	s, ok := decodeSet(d.Field())
	if !ok {
		d.Fail("invalid set of partitions")
	}
	return s
}

func decodeSet(b []byte) (s Set, ok bool) {
	if len(b) == bitmapBytes {
		for i := range s {
			s[i] = binary.LittleEndian.Uint64(b[8*i:])
		}
		return s, true
	}
	for ; len(b) >= 2; b = b[2:] {
		part := binary.LittleEndian.Uint16(b)
		if part >= ring.Partitions {
			return s, false
		}
		s.Add(ring.Partition(part))
	}
	return s, len(b) == 0
}
