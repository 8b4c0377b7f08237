package script

import (
	"math"
	"strings"

	lua "github.com/yuin/gopher-lua"
)

// The operators of gopher-lua do not account for memory, and some differ from those of Lua 5.1.
// This file has their replacements, which are reached in three ways:
//
//   - instrument.go rewrites a script so that it calls the functions in the table operators.
//   - executeDiverted (instructions.go) calls index, assign, lengthOf and compute in place of an
//     instruction.
//   - newMachine installs missingGlobal, modifyReadOnly and typeErrors as metamethods.
//
// A function of the form func(*machine) int takes its arguments from the Lua stack, pushes its
// results, and returns their number. machine.raise does not return.

// operators are the functions that a rewritten script calls.
var operators = library{opConcat: concat, opClosure: closure, opForNumber: forNumber,
	opClose: closeVariables, opArg: argTable}

func missingGlobal(m *machine) int {
	m.raise("Script attempted to access nonexistent global variable '%s'", abridge(m.stringArg(2)))
	return 0
}

func modifyReadOnly(m *machine) int {
	m.raise("Attempt to modify a readonly table")
	return 0
}

// concat joins its arguments. Like Lua, it applies metamethods from right to left.
func concat(m *machine) int {
	var few [8]string
	for top := m.state.GetTop(); top > 1; m.state.SetTop(top) {
		// Find the run of strings and numbers that ends at the top of the stack.
		first := top + 1
		for first > 1 && lua.LVCanConvToString(m.state.Get(first-1)) {
			first--
		}

		if first >= top { // one of the last two operands has another type
			top--
			m.state.Replace(top, m.concatByMetamethod(m.state.Get(top), m.state.Get(top+1)))
			continue
		}

		parts := few[:0]
		size := int64(stringBytes)
		for i := first; i <= top; i++ {
			s, _ := asString(m.state.Get(i))
			parts = append(parts, s)
			size += int64(len(s))
		}

		m.charge(size)
		top = first
		m.state.Replace(top, lua.LString(strings.Join(parts, "")))
	}

	return 1
}

func (m *machine) concatByMetamethod(a, b lua.LValue) lua.LValue {
	for _, operand := range []lua.LValue{a, b} {
		if fn := m.state.GetMetaField(operand, "__concat"); fn != lua.LNil {
			return m.call(fn, a, b)
		}
	}
	if lua.LVCanConvToString(a) {
		a = b
	}
	m.raise("attempt to concatenate a %s value", a.Type())
	return nil
}

// index returns a field, with metamethods.
func (m *machine) index(object, key lua.LValue) lua.LValue {
	for range lua.MaxTableGetLoop {
		t, isTable := object.(*lua.LTable)
		if isTable {
			if value := lookup(t, key); value != lua.LNil {
				return value
			}
		}

		switch handler := m.state.GetMetaField(object, "__index"); {
		case handler == lua.LNil && isTable:
			return lua.LNil
		case handler == lua.LNil:
			m.raise("attempt to index a %s value", object.Type())
		case handler.Type() == lua.LTFunction:
			return m.call(handler, object, key)
		default:
			m.step(1) // each table of the chain hashes the key, which may be long
			object = handler
		}
	}
	m.raise("loop in gettable")
	return nil
}

// assign assigns to a field, with metamethods.
func (m *machine) assign(object, key, value lua.LValue) {
	for range lua.MaxTableGetLoop {
		t, ok := object.(*lua.LTable)
		switch {
		case !ok:
			m.raise("attempt to index a %s value", object.Type())
		case m.isReadOnly(t):
			modifyReadOnly(m)
		}

		object = m.state.GetMetaField(t, "__newindex")
		if object == lua.LNil || lookup(t, key) != lua.LNil {
			m.store(t, key, value)
			return
		}
		if object.Type() == lua.LTFunction {
			m.call(object, t, key, value)
			return
		}
		m.step(1)
	}
	m.raise("loop in settable")
}

// lengthOf ignores the metamethod __len, as Lua 5.1 does for tables.
func (m *machine) lengthOf(value lua.LValue) lua.LValue {
	switch v := value.(type) {
	case lua.LString:
		return lua.LNumber(len(v))
	case *lua.LTable:
		return lua.LNumber(length(v))
	}
	m.raise("attempt to get length of a %s value", value.Type())
	return nil
}

// closure charges for a function that an instruction has just created.
func closure(m *machine) int {
	upvalues := m.state.Get(1).(*lua.LFunction).Upvalues
	m.charge(functionBytes + (slotBytes+upvalueBytes)*int64(len(upvalues)))
	return 1
}

// closeVariables closes the upvalues of the caller's last n local variables, where n is its
// argument: closures that have captured them get their own copy. It must be called as a statement,
// so that its own frame directly follows those variables on the stack.
func closeVariables(m *machine) int {
	frame := *m.top - m.state.GetTop() - 1
	closeUpvalues(m.state, frame-m.intArg(1))
	return 0
}

// argTable returns the implicit table "arg" of a function with a variable number of arguments.
func argTable(m *machine) int {
	n := m.state.GetTop()
	t := m.newTable(n, 1)
	for i := 1; i <= n; i++ {
		m.store(t, lua.LNumber(i), m.state.Get(i))
	}
	m.store(t, lua.LString("n"), lua.LNumber(n))
	return m.push(t)
}

// forNumber converts the initial value, the limit or the step of a numeric for loop to a number.
func forNumber(m *machine) int {
	n, ok := m.asNumber(m.state.Get(1))
	if !ok {
		m.raise("'for' initial value, limit and step must be numbers")
	}
	return m.push(lua.LNumber(n))
}

// arithmetic has the arithmetic operators by opcode.
var arithmetic = [...]struct {
	symbol, event string
	apply         func(a, b float64) float64
}{
	lua.OP_ADD: {"+", "__add", func(a, b float64) float64 { return a + b }},
	lua.OP_SUB: {"-", "__sub", func(a, b float64) float64 { return a - b }},
	lua.OP_MUL: {"*", "__mul", func(a, b float64) float64 { return a * b }},
	lua.OP_DIV: {"/", "__div", func(a, b float64) float64 { return a / b }},
	lua.OP_MOD: {"%", "__mod", modulo},
	lua.OP_POW: {"^", "__pow", math.Pow},
}

// modulo is the operator %. The conversion prevents a fused multiply-add.
func modulo(a, b float64) float64 { return a - float64(math.Floor(a/b)*b) }

// compute applies an operator to numbers and numeric strings. For a table it calls a metamethod.
func (m *machine) compute(opcode int, left, right lua.LValue) lua.LValue {
	a, isLeftValid := m.asNumber(left)
	b, isRightValid := m.asNumber(right)
	if isLeftValid && isRightValid {
		return lua.LNumber(arithmetic[opcode].apply(a, b))
	}

	for _, operand := range []lua.LValue{left, right} {
		fn := m.state.GetMetaField(operand, arithmetic[opcode].event)
		if fn != lua.LNil {
			return m.call(fn, left, right)
		}
	}

	if isLeftValid {
		left = right
	}
	m.raise("attempt to perform arithmetic on a %s value", left.Type())
	return nil
}

// negate is the metamethod __unm of strings, which gopher-lua would parse by the rules of Go.
func negate(m *machine) int {
	n, ok := m.asNumber(m.state.Get(1))
	if !ok {
		m.raise("attempt to perform arithmetic on a %s value", m.state.Get(1).Type())
	}
	return m.push(lua.LNumber(-n))
}

// typeErrors returns metamethods that raise the error messages of Lua 5.1 for common mistakes, such
// as indexing or calling nil or false.
func typeErrors() library {
	methods := library{"__unm": negate}
	for event, verb := range map[string]string{"__index": "index", "__call": "call"} {
		methods[event] = func(m *machine) int {
			m.raise("attempt to %s a %s value", verb, m.state.Get(1).Type())
			return 0
		}
	}
	return methods
}
