package script

import (
	"math"

	lua "github.com/yuin/gopher-lua"
)

// This file implements cmsgpack, the MessagePack library of Redis. Each value begins with a type
// byte, which for small values also holds the value or its length:
//
//	00-7f, e0-ff  an integer from -32 to 127    c0, c2, c3  nil, false, true
//	80-8f         a map of up to 15 entries     ca, cb      float32, float64
//	90-9f         an array of up to 15 items    cc-cf       an unsigned integer of 1 to 8 bytes
//	a0-bf         a string of up to 31 bytes    d0-d3       a signed integer of 1 to 8 bytes
//	d9-db         a longer string               dc-dd       a longer array
//	de-df         a longer map

const (
	maxPackDepth   = 16 // deeper tables are encoded as nil, as in Redis
	maxUnpackDepth = 1000
)

// Each function returns how many values on top of the Lua stack are its results. unpack subtracts 1
// to omit the offset that unpackValues puts below the values.
var msgpackLibrary = library{
	"pack":       msgpackPack,
	"unpack":     func(m *machine) int { return m.unpackValues(0, math.MaxInt32) - 1 },
	"unpack_one": func(m *machine) int { return m.unpackValues(m.optionalInt(2, 0), 1) },
	"unpack_limit": func(m *machine) int {
		return m.unpackValues(m.optionalInt(3, 0), m.intArg(2))
	},
}

type packer struct{ buffer }

func msgpackPack(m *machine) int {
	if m.state.GetTop() == 0 {
		m.badArgument(0, "MessagePack pack needs input.")
	}
	p := packer{buffer{m: m}}
	for i := 1; i <= m.state.GetTop(); i++ {
		p.pack(m.state.Get(i), 0)
	}
	return m.push(p.value())
}

// header writes a type byte and a big-endian number of the given size.
func (p *packer) header(kind byte, n uint64, size int) {
	p.writeByte(kind)
	p.writeUint(n, size, true)
}

// sized writes a type byte and n in as few bytes as possible: size, twice that, and so on up to 8.
// The parameter kind is the type byte for size bytes, and each doubling adds 1 to it.
func (p *packer) sized(kind byte, n uint64, size int) {
	for size < 8 && n>>(8*size) != 0 {
		kind++
		size = 2 * size
	}
	p.header(kind, n, size)
}

// length writes the header of a string, an array or a map of length n. Below limit, n is part of
// the type byte short. Otherwise it follows the type byte long, as in packer.sized.
func (p *packer) length(n, limit int, short, long byte, size int) {
	if n < limit {
		p.writeByte(short | byte(n))
		return
	}
	p.sized(long, uint64(n), size)
}

func (p *packer) pack(value lua.LValue, depth int) {
	p.m.step(1)
	switch v := value.(type) {
	case lua.LString:
		p.length(len(v), 32, 0xa0, 0xd9, 1)
		p.write(string(v))
	case lua.LNumber:
		p.packNumber(float64(v))
	case lua.LBool:
		if v {
			p.writeByte(0xc3)
		} else {
			p.writeByte(0xc2)
		}
	case *lua.LTable:
		p.packTable(v, depth+1)
	default:
		p.writeByte(0xc0)
	}
}

func (p *packer) packNumber(f float64) {
	switch n := truncate(f); {
	case float64(n) != f && float64(float32(f)) == f:
		p.header(0xca, uint64(math.Float32bits(float32(f))), 4)
	case float64(n) != f:
		p.header(0xcb, math.Float64bits(f), 8)
	case n >= -32 && n < 128:
		p.writeByte(byte(n))
	case n > 0:
		p.sized(0xcc, uint64(n), 1)
	default:
		kind := byte(0xd0)
		size := 1
		for size < 8 && n < -1<<(8*size-1) {
			kind++
			size = 2 * size
		}
		p.header(kind, uint64(n), size)
	}
}

func (p *packer) packTable(t *lua.LTable, depth int) {
	if depth > maxPackDepth {
		p.writeByte(0xc0)
		return
	}

	count := 0
	largest := 0
	isIndexed := true
	for key := range p.m.pairs(t) {
		count++
		largest = max(largest, arrayIndex(key))
		isIndexed = isIndexed && arrayIndex(key) > 0
	}

	if isIndexed && largest == count {
		p.length(count, 16, 0x90, 0xdc, 2)
		for i := range count {
			p.pack(element(t, i+1), depth)
		}
		return
	}

	p.length(count, 16, 0x80, 0xde, 2)
	for key, value := range p.m.pairs(t) {
		p.pack(key, depth)
		p.pack(value, depth)
	}
}

type unpacker struct {
	m    *machine
	rest string
}

// unpackValues pushes the offset at which it has stopped, or -1 at the end of the input, and then
// up to limit values.
func (m *machine) unpackValues(offset, limit int) int {
	s := m.stringArg(1)
	if offset < 0 || limit < 0 || offset > len(s) {
		m.raise("Invalid request to unpack with offset of %d and limit of %d.", offset, limit)
	}
	m.state.SetTop(1)
	u := unpacker{m, s[offset:]}
	for ; limit > 0 && u.rest != ""; limit-- {
		m.state.Push(u.unpack(0))
	}
	offset = len(s) - len(u.rest)
	if u.rest == "" {
		offset = -1
	}
	m.state.Replace(1, lua.LNumber(offset))
	return m.state.GetTop()
}

func (u *unpacker) take(n uint64) (taken string) {
	if n > uint64(len(u.rest)) {
		u.m.raise("Missing bytes in input.")
	}
	taken = u.rest[:n]
	u.rest = u.rest[n:]
	return taken
}

func (u *unpacker) number(size int) uint64 { return readUint(u.take(uint64(size)), true) }

func (u *unpacker) unpack(depth int) lua.LValue {
	u.m.step(1)
	u.m.descend(depth)
	if depth > maxUnpackDepth {
		u.m.abort(errStack)
	}

	switch kind := u.take(1)[0]; {
	case kind < 0x80 || kind >= 0xe0:
		return lua.LNumber(int8(kind))
	case kind < 0xa0:
		return u.unpackTable(uint64(kind&0x0f), kind < 0x90, depth)
	case kind < 0xc0:
		return u.m.newString(u.take(uint64(kind & 0x1f)))
	case kind == 0xc0:
		return lua.LNil
	case kind == 0xc2 || kind == 0xc3:
		return lua.LBool(kind == 0xc3)
	case kind == 0xca:
		return lua.LNumber(math.Float32frombits(uint32(u.number(4))))
	case kind == 0xcb:
		return lua.LNumber(math.Float64frombits(u.number(8)))
	case kind >= 0xcc && kind <= 0xcf:
		return lua.LNumber(u.number(1 << (kind - 0xcc)))
	case kind >= 0xd0 && kind <= 0xd3:
		size := 1 << (kind - 0xd0)
		return lua.LNumber(signExtend(u.number(size), size))
	case kind >= 0xd9 && kind <= 0xdb:
		return u.m.newString(u.take(u.number(1 << (kind - 0xd9))))
	case kind >= 0xdc:
		return u.unpackTable(u.number(2<<(kind&1)), kind >= 0xde, depth)
	}
	u.m.raise("Bad data format in input.")
	return nil
}

func (u *unpacker) unpackTable(n uint64, isMap bool, depth int) lua.LValue {
	t := u.m.newTable(0, 0)
	for i := range n {
		var key lua.LValue = lua.LNumber(i + 1)
		if isMap {
			key = u.unpack(depth + 1)
		}
		u.m.store(t, key, u.unpack(depth+1))
	}
	return t
}
