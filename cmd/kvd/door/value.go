package door

import (
	"bytes"
	"encoding/binary"
)

// Clients of Redis and memcached keep a string as it is, so that all clients of kvd see the same
// value. What is no string, or has more to it, has a head that says its type:
//
//	00 'k' 'v' 'd' 00 | type u8 | content
//
// The content of a TextType that has flags, which clients of memcached give it, begins with these:
//
//	00 'k' 'v' 'd' 00 | 'f' | flags u32 big-endian | string
//
// A string that begins like a head gets one, too.
var typeMagic = []byte("\x00kvd\x00")

// Types of values.
const (
	TextType    = 's'
	HashType    = 'h'
	flaggedType = 'f'
	flagsBytes  = 4
)

// TypeOf returns the type of a value, the flags of a string and the content.
func TypeOf(value []byte) (kind byte, flags uint32, content []byte) {
	if len(value) <= len(typeMagic) || !bytes.HasPrefix(value, typeMagic) {
		return TextType, 0, value
	}
	kind, content = value[len(typeMagic)], value[len(typeMagic)+1:]
	if kind == flaggedType && len(content) >= flagsBytes {
		return TextType, binary.BigEndian.Uint32(content), content[flagsBytes:]
	}
	return kind, 0, content
}

// HeadOf returns what stands before the content of a type.
func HeadOf(kind byte) []byte { return append(bytes.Clone(typeMagic), kind) }

// Text returns how a string with flags is stored.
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
