package script

import (
	"math"
	"strings"

	lua "github.com/yuin/gopher-lua"
)

// structLibrary is the library "struct" of Redis. It converts between values and C structures, with
// the sizes of a 64-bit little-endian machine on every architecture. A format string lists the
// fields:
//
//	b h l iN   a signed integer of 1, 2, 8 or N bytes; unsigned in upper case, as is T (8 bytes)
//	f d        a float32 or a float64
//	cN s       a string of N bytes; a string that ends with a zero byte
//	x          a byte of padding
//	< > !N     little-endian, big-endian, or an alignment of at most N bytes for the next fields
var structLibrary = library{"pack": structPack, "unpack": structUnpack, "size": structSize}

func (b *buffer) writeUint(n uint64, size int, isBigEndian bool) {
	for i := range size {
		if isBigEndian {
			i = size - 1 - i
		}
		b.writeByte(byte(n >> (8 * i)))
	}
}

func readUint(s string, isBigEndian bool) (n uint64) {
	for i := range len(s) {
		if !isBigEndian {
			i = len(s) - 1 - i
		}
		n = n<<8 | uint64(s[i])
	}
	return n
}

func signExtend(n uint64, size int) int64 { return int64(n<<(64-8*size)) >> (64 - 8*size) }

// layout iterates over the fields of a format string. It charges each character to the script's
// limit on work; see machine.step in limits.go.
type layout struct {
	m           *machine
	rest        string
	isBigEndian bool
	alignment   int

	kind byte // of the current field
	size int
}

func (m *machine) layoutArg() layout { return layout{m: m, rest: m.stringArg(1), alignment: 1} }

// number consumes and returns the decimal number that follows a letter. If there is none, it
// returns the default that the caller has passed.
func (l *layout) number(otherwise int) (n int) {
	if l.rest == "" || !isDigit(l.rest[0]) {
		return otherwise
	}
	for ; l.rest != "" && isDigit(l.rest[0]); l.rest = l.rest[1:] {
		l.m.step(1)
		if n > math.MaxInt32/100 {
			l.m.raise("integral size overflow")
		}
		n = 10*n + int(l.rest[0]-'0')
	}
	return n
}

var fieldSizes = map[byte]int{'b': 1, 'B': 1, 'h': 2, 'H': 2, 'l': 8, 'L': 8, 'T': 8, 'f': 4,
	'd': 8, 'x': 1, 's': 0}

// next advances to the next field, and reports whether there is one.
func (l *layout) next() bool {
	for l.rest != "" {
		l.m.step(1)
		l.kind = l.rest[0]
		l.rest = l.rest[1:]
		switch size, isFixed := fieldSizes[l.kind]; {
		case isFixed:
			l.size = size
			return true
		case l.kind == 'c':
			l.size = l.number(1)
			return true
		case l.kind == 'i' || l.kind == 'I':
			l.size = l.number(4)
			if l.size < 1 || l.size > 8 {
				l.m.raise("integral size %d is not between 1 and 8", l.size)
			}
			return true
		case l.kind == '!':
			l.alignment = l.number(8)
			if l.alignment == 0 || l.alignment&(l.alignment-1) != 0 {
				l.m.raise("alignment %d is not a power of 2", l.alignment)
			}
		case l.kind == '<' || l.kind == '>':
			l.isBigEndian = l.kind == '>'
		case l.kind != ' ':
			l.m.badArgument(1, "invalid format option '"+string(l.kind)+"'")
		}
	}

	return false
}

// padding returns the number of bytes that precede the current field at an offset.
func (l *layout) padding(offset int) int {
	if l.size == 0 || l.kind == 'c' {
		return 0
	}
	// This is the distance to the next multiple of a power of two.
	return -offset & (min(l.size, l.alignment) - 1)
}

// structPack implements struct.pack(format, values...), which returns the encoded string.
func structPack(m *machine) int {
	l := m.layoutArg()
	out := buffer{m: m}
	for arg := 2; l.next(); arg++ {
		out.writeUint(0, l.padding(len(out.data)), false)
		switch l.kind {
		case 'x':
			out.writeByte(0)
			arg-- // padding takes no argument
		case 'f':
			out.writeUint(uint64(math.Float32bits(float32(m.numberArg(arg)))), 4, l.isBigEndian)
		case 'd':
			out.writeUint(math.Float64bits(m.numberArg(arg)), 8, l.isBigEndian)
		case 'c', 's':
			s := m.stringArg(arg)
			if len(s) < l.size {
				m.badArgument(arg, "string too short")
			} else if l.size > 0 {
				s = s[:l.size]
			}
			out.write(s)
			if l.kind == 's' {
				out.writeByte(0)
			}
		default:
			out.writeUint(truncateUnsigned(m.numberArg(arg)), l.size, l.isBigEndian)
		}
	}

	return m.push(out.value())
}

// structUnpack implements struct.unpack(format, data [, position]). It returns the values to the
// script, followed by the position of the first unread byte. Positions count from 1.
func structUnpack(m *machine) int {
	l := m.layoutArg()
	data := m.stringArg(2)
	at := m.optionalInt(3, 1) - 1
	if at < 0 {
		m.badArgument(3, "offset must be 1 or greater")
	}

	m.state.SetTop(2)
	for l.next() {
		at += l.padding(at)
		if l.kind == 'c' && l.size == 0 { // the previous value is the size
			if m.state.GetTop() == 2 || m.state.Get(-1).Type() != lua.LTNumber {
				m.raise("format 'c0' needs a previous size")
			}
			l.size = m.intArg(m.state.GetTop())
			m.state.Pop(1)
		}

		if l.size < 0 || at+l.size > len(data) {
			m.badArgument(2, "data string too short")
		}

		if l.kind == 's' {
			l.size = strings.IndexByte(data[at:], 0) + 1
			if l.size == 0 {
				m.raise("unfinished string in data")
			}
		}

		if l.kind != 'x' {
			m.state.Push(l.decode(data[at : at+l.size]))
		}
		at += l.size
	}
	m.state.Push(lua.LNumber(at + 1))
	return m.state.GetTop() - 2
}

func (l *layout) decode(field string) lua.LValue {
	switch l.kind {
	case 'c':
		return l.m.newString(field)
	case 's':
		return l.m.newString(field[:len(field)-1])
	case 'f':
		return lua.LNumber(math.Float32frombits(uint32(readUint(field, l.isBigEndian))))
	case 'd':
		return lua.LNumber(math.Float64frombits(readUint(field, l.isBigEndian)))
	case 'b', 'h', 'l', 'i':
		return lua.LNumber(signExtend(readUint(field, l.isBigEndian), l.size))
	}
	return lua.LNumber(readUint(field, l.isBigEndian))
}

// structSize implements struct.size(format), which returns the length of the encoded string.
func structSize(m *machine) int {
	size := 0
	for l := m.layoutArg(); l.next(); size += l.padding(size) + l.size {
		if l.size == 0 || size > math.MaxInt32/2 {
			m.badArgument(1, "the format has no fixed size")
		}
	}
	return m.push(lua.LNumber(size))
}
