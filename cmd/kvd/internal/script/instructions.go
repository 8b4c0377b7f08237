package script

import lua "github.com/yuin/gopher-lua"

// gopher-lua compiles a script to instructions for a register machine, as Lua does. Its
// instructions on tables and numbers differ from those of Lua, however: they keep sparse tables in
// arrays, have another formula for %, and turn -0 into 0. gopher-lua offers no way to replace an
// instruction, but it calls a hook before each one; see instructionHook. This file uses that hook
// to execute such instructions in place of the interpreter, which is called diverting them:
//
//  1. After compilation, divert doubles the code of each function. In the first half, which the
//     interpreter runs, no-ops replace the diverted instructions. The second half is never reached,
//     and only stores them.
//  2. When the hook finds that the next instruction is a no-op, executeDiverted executes the
//     instruction at the same index of the second half. The interpreter then executes the no-op.

// instruction is an instruction of gopher-lua. From the highest bit down, it has an opcode of 6
// bits, and the operands A, C and B of 8, 9 and 9 bits. A is a register: a slot of the value stack,
// counted from the base of the running function. The meaning of B and C depends on the opcode.
type instruction uint32

func (i instruction) opcode() int { return int(i >> 26) }
func (i instruction) a() int      { return int(i >> 18 & 0xff) }
func (i instruction) b() int      { return int(i & 0x1ff) }
func (i instruction) c() int      { return int(i >> 9 & 0x1ff) }

const (
	noOp        = uint32(lua.OP_NOP) << 26
	unitOfC     = 1 << 9 // adding it to an instruction increments the operand C
	constantBit = 1 << 8 // marks an operand as the index of a constant instead of a register
)

// divert returns the doubled code of a function.
//
// It also corrects the OP_SETLIST instructions of table constructors. A constructor stores its list
// items in groups of lua.FieldsPerFlush. Each OP_SETLIST stores B items into the table in register
// A, as group number C. B is 0 if the items end with a call or "...", whose number of values is not
// known in advance. After a complete group, the compiler wrongly repeats the number of that group
// for each keyed field that follows, and for such final values.
func divert(code []uint32) []uint32 {
	both := make([]uint32, 0, 2*len(code))
	both = append(both, code...)
	both = append(both, code...)
	originals := both[len(code):]

	var lastGroup [256]int // by register, the last group that the table's constructor has stored
	for pc, word := range code {
		switch i := instruction(word); i.opcode() {
		case lua.OP_NEWTABLE:
			lastGroup[i.a()] = 0
		case lua.OP_SETLIST:
			isRepeated := i.c() == lastGroup[i.a()]
			if isRepeated && i.b() == 0 {
				originals[pc] += unitOfC // the final values belong in the next group
			} else if isRepeated {
				originals[pc] = noOp // a keyed field has no items to store
			}
			lastGroup[i.a()] = i.c()
		case lua.OP_GETTABLE, lua.OP_SETTABLE, lua.OP_SETTABLEKS, lua.OP_LEN,
			lua.OP_ADD, lua.OP_SUB, lua.OP_MUL, lua.OP_DIV, lua.OP_MOD, lua.OP_POW:
		// These are diverted unchanged.
		default:
			continue // the interpreter executes all others
		}
		both[pc] = noOp
	}

	return both
}

// executeDiverted executes the current instruction if divert has replaced it.
func (m *machine) executeDiverted() {
	proto, pc, base := currentFrame(m.state)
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
	case lua.OP_NOP: // the compiler has emitted the no-op, or divert has dropped the instruction
		return
	case lua.OP_SETTABLE, lua.OP_SETTABLEKS: // A[B] = C
		m.assign(operand(i.a()), operand(i.b()), operand(i.c()))
		return
	case lua.OP_SETLIST: // the items are in the registers after A; see divert
		end := base + i.a() + 1 + i.b()
		if i.b() == 0 {
			end = *m.top
		}
		items := (*m.stack)[base+i.a()+1 : end]
		m.storeItems(operand(i.a()).(*lua.LTable), (i.c()-1)*lua.FieldsPerFlush, items)
		return
	case lua.OP_NEWTABLE: // A = {}, with space for B list items and C other fields
		result = m.newTable(decodeSize(i.b()), decodeSize(i.c()))
	case lua.OP_GETTABLE: // A = B[C]
		result = m.index(operand(i.b()), operand(i.c()))
	case lua.OP_LEN: // A = #B
		result = m.lengthOf(operand(i.b()))
	default: // A = B + C, or another arithmetic operator
		result = m.compute(i.opcode(), operand(i.b()), operand(i.c()))
	}

	// Like the interpreter, raise the top of the stack to include a register that is written.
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
