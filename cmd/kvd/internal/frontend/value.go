package frontend

import (
	"bytes"
	"encoding/binary"
)

// The Redis and memcached front ends store a plain string unchanged, so that all clients of kvd see
// the same value. Any other value begins with a header that gives its type:
//
//	00 'k' 'v' 'd' 00 | type u8 | content
//
// A string with memcached flags has this layout:
//
//	00 'k' 'v' 'd' 00 | 'f' | flags u32 big-endian | string
//
// A plain string that begins with typeMagic also gets a header, to avoid ambiguity.
var typeMagic = []byte("\x00kvd\x00")

// Types of values.
const (
	TextType      = 's'
	HashType      = 'h'
	SetType       = 'u'
	SortedSetType = 'z'
	ListType      = 'l'
	flaggedType   = 'f'
	flagsBytes    = 4
)

// TypeOf decodes a stored value into its type, its memcached flags and its content.
func TypeOf(value []byte) (kind byte, flags uint32, content []byte) {
	if len(value) <= len(typeMagic) || !bytes.HasPrefix(value, typeMagic) {
		return TextType, 0, value
	}
	kind = value[len(typeMagic)]
	content = value[len(typeMagic)+1:]
	if kind == flaggedType && len(content) >= flagsBytes {
		return TextType, binary.BigEndian.Uint32(content), content[flagsBytes:]
	}
	return kind, 0, content
}

// HeadOf returns the header of a value of the given type.
func HeadOf(kind byte) []byte { return append(bytes.Clone(typeMagic), kind) }

// Text encodes a string and its memcached flags as a stored value.
func Text(s []byte, flags uint32) []byte {
	switch {
	case flags != 0:
		head := make([]byte, 0, len(typeMagic)+1+flagsBytes+len(s))
		head = append(append(head, typeMagic...), flaggedType)
		return append(binary.BigEndian.AppendUint32(head, flags), s...)
	case bytes.HasPrefix(s, typeMagic):
		return append(HeadOf(TextType), s...)
	}
	return s
}
