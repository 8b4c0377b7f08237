package script

import lua "github.com/yuin/gopher-lua"

// The instructions of gopher-lua on tables and numbers differ from those of Lua: they keep sparse
// tables in arrays, have another formula for %, and turn -0 into 0. The machine therefore executes
// them in the hook that precedes each instruction, and the interpreter finds no-ops in their place.

// instruction has an opcode of 6 bits, and the operands A, C and B of 8, 9 and 9 bits.
type instruction uint32

func (i instruction) opcode() int { return int(i >> 26) }
func (i instruction) a() int      { return int(i >> 18 & 0xff) }
func (i instruction) b() int      { return int(i & 0x1ff) }
func (i instruction) c() int      { return int(i >> 9 & 0x1ff) }

const (
	noOp        = uint32(lua.OP_NOP) << 26
	unitOfC     = 1 << 9
	constantBit = 1 << 8 // marks an operand as the index of a constant instead of a register
)

// divert returns code in which no-ops replace the machine's instructions, followed by a second half
// of equal length that has those instructions.
func divert(code []uint32) []uint32 {
	both := append(append(make([]uint32, 0, 2*len(code)), code...), code...)
	originals := both[len(code):]
	var stored [256]int // by register, the last group of items that a constructor has stored
	for pc, word := range code {
		switch i := instruction(word); i.opcode() {
		case lua.OP_NEWTABLE:
			stored[i.a()] = 0
		case lua.OP_SETLIST:
			// After a complete group, the compiler repeats its number for each keyed field that
			// follows, and for final multiple values.
			if i.c() == stored[i.a()] && i.b() == 0 {
				originals[pc] += unitOfC
			} else if i.c() == stored[i.a()] {
				originals[pc] = noOp
			}
			stored[i.a()] = i.c()
		case lua.OP_GETTABLE, lua.OP_SETTABLE, lua.OP_SETTABLEKS, lua.OP_LEN,
			lua.OP_ADD, lua.OP_SUB, lua.OP_MUL, lua.OP_DIV, lua.OP_MOD, lua.OP_POW:
		default:
			continue
		}
		both[pc] = noOp
	}

	return both
}

// executeDiverted executes the current instruction if divert has replaced it.
func (m *machine) executeDiverted() {
	proto, pc, base := currentFrame(m.l)
	if proto.Code[pc] != noOp {
		return
	}

	operand := func(n int) lua.LValue {
		if n&constantBit != 0 {
			return proto.Constants[n&^constantBit]
		}
		return (*m.stack)[base+n]
	}

	var result lua.LValue
	i := instruction(proto.Code[len(proto.Code)/2+pc])
	switch i.opcode() {
	case lua.OP_NOP:
		return
	case lua.OP_SETTABLE, lua.OP_SETTABLEKS:
		m.assign(operand(i.a()), operand(i.b()), operand(i.c()))
		return
	case lua.OP_SETLIST:
		end := base + i.a() + 1 + i.b()
		if i.b() == 0 {
			end = *m.top
		}
		items := (*m.stack)[base+i.a()+1 : end]
		m.storeItems(operand(i.a()).(*lua.LTable), (i.c()-1)*lua.FieldsPerFlush, items)
		return
	case lua.OP_NEWTABLE:
		result = m.newTable(decodeSize(i.b()), decodeSize(i.c()))
	case lua.OP_GETTABLE:
		result = m.index(operand(i.b()), operand(i.c()))
	case lua.OP_LEN:
		result = m.lengthOf(operand(i.b()))
	default:
		result = m.compute(i.opcode(), operand(i.b()), operand(i.c()))
	}
	(*m.stack)[base+i.a()] = result
	*m.top = max(*m.top, base+i.a()+1)
}

// decodeSize decodes a size in OP_NEWTABLE, a floating-point number with a mantissa of three bits.
func decodeSize(n int) int {
	if n < 8 {
		return n
	}
	return (8 + n%8) << (n/8 - 1)
}
