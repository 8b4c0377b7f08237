package script

import (
	"math"
	"strings"

	lua "github.com/yuin/gopher-lua"
)

// operators are the functions that instrumented code calls in place of instructions.
var operators = library{opConcat: concat, opSet: set, opKey: constructorKey, opCreated: created,
	opForNumber: forNumber}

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
	for top := m.l.GetTop(); top > 1; m.l.SetTop(top) {
		first := top + 1
		for first > 1 && lua.LVCanConvToString(m.l.Get(first-1)) {
			first--
		}
		if first >= top {
			top--
			m.l.Replace(top, m.concatByMetamethod(m.l.Get(top), m.l.Get(top+1)))
			continue
		}
		parts, size := few[:0], int64(stringBytes)
		for i := first; i <= top; i++ {
			s, _ := asString(m.l.Get(i))
			parts, size = append(parts, s), size+int64(len(s))
		}
		m.charge(size)
		top = first
		m.l.Replace(top, lua.LString(strings.Join(parts, "")))
	}
	return 1
}

func (m *machine) concatByMetamethod(a, b lua.LValue) lua.LValue {
	for _, operand := range []lua.LValue{a, b} {
		if fn := m.l.GetMetaField(operand, "__concat"); fn != lua.LNil {
			return m.call(fn, a, b)
		}
	}
	if lua.LVCanConvToString(a) {
		a = b
	}
	m.raise("attempt to concatenate a %s value", a.Type())
	return nil
}

// set assigns to a field, with metamethods.
func set(m *machine) int {
	object, key, value := m.l.Get(1), m.l.Get(2), m.l.Get(3)
	for range lua.MaxTableGetLoop {
		t, ok := object.(*lua.LTable)
		switch {
		case !ok:
			m.raise("attempt to index a %s value", object.Type())
		case m.isReadOnly(t):
			modifyReadOnly(m)
		}
		if object = m.l.GetMetaField(t, "__newindex"); object == lua.LNil ||
			t.RawGet(key) != lua.LNil {
			m.store(t, key, value)
			return 0
		}
		if object.Type() == lua.LTFunction {
			m.call(object, t, key, value)
			return 0
		}
	}
	m.raise("loop in settable")
	return 0
}

// arrayIndex returns the position of a key in the array part of a table, counted from 1.
func arrayIndex(key lua.LValue) (int, bool) {
	n, ok := key.(lua.LNumber)
	if !ok || !(n >= 1 && n <= maxArrayLength) || n != lua.LNumber(int(n)) {
		return 0, false
	}
	return int(n), true
}

// store assigns to a field of a table without metamethods, and charges for the table's growth.
func (m *machine) store(t *lua.LTable, key, value lua.LValue) {
	value = rebox(value)
	if i, ok := arrayIndex(key); ok {
		array := tableArray.of(t)
		if value == lua.LNil && i > len(*array) {
			return
		}
		m.reserve(t, i)
		t.RawSetInt(i, value)
		if value == lua.LNil {
			trim(t)
		}
		return
	}
	switch n, isNumber := key.(lua.LNumber); {
	case key == lua.LNil:
		m.raise("table index is nil")
	case isNumber && math.IsNaN(float64(n)):
		m.raise("table index is NaN")
	case n == maxArrayLength+1 && t.RawGetInt(maxArrayLength) != lua.LNil:
		m.abort(errTable) // the length operator would not count the element
	}
	if t.RawGetH(key) == lua.LNil {
		if value == lua.LNil {
			return
		}
		if m.charge(entryBytes); len(*tableKeys.of(t)) == 0 {
			m.charge(hashBytes)
		}
	}
	if named := tableStrings.of(t); *named == nil && key.Type() == lua.LTString {
		*named = map[string]lua.LValue{} // gopher-lua would allocate room for 32 entries
	}
	t.RawSetH(rebox(key), value)
}

// trim removes the nils at the end of the array part, which the length operator would scan each
// time. In a table with a hash part that would disturb a traversal.
func trim(t *lua.LTable) {
	if array := tableArray.of(t); len(*tableKeys.of(t)) == 0 {
		*array = (*array)[:t.Len()]
	}
}

// reserve makes room for n elements in the array part of a table.
func (m *machine) reserve(t *lua.LTable, n int) {
	if array := tableArray.of(t); n > cap(*array) {
		size := max(n, min(cap(*array)+cap(*array)/2, maxArrayLength), 4)
		m.charge(slotBytes * int64(size-cap(*array)))
		*array = append(make([]lua.LValue, 0, size), *array...)
	}
}

// rebox copies a number out of the interpreter's block of 32, which it would otherwise keep alive.
func rebox(v lua.LValue) lua.LValue {
	if n, ok := v.(lua.LNumber); ok {
		return lua.LNumber(math.Float64frombits(math.Float64bits(float64(n))))
	}
	return v
}

// constructorKey charges for the array that a key in a table constructor may create.
func constructorKey(m *machine) int {
	if i, ok := arrayIndex(m.l.Get(1)); ok {
		m.charge(slotBytes * int64(i))
	}
	return m.push(rebox(m.l.Get(1)))
}

// created charges for a table or a closure that an instruction has just created.
func created(m *machine) int {
	switch v := m.l.Get(1).(type) {
	case *lua.LFunction:
		m.charge(functionBytes + (slotBytes+upvalueBytes)*int64(len(v.Upvalues)))
	case *lua.LTable:
		m.charge(sizeOfTable(v))
		array := *tableArray.of(v)
		for i := range array {
			array[i] = rebox(array[i])
		}
	}
	return 1
}

func forNumber(m *machine) int {
	n, ok := m.asNumber(m.l.Get(1))
	if !ok {
		m.raise("'for' initial value, limit and step must be numbers")
	}
	return m.push(lua.LNumber(n))
}

var arithmetic = map[string]func(a, b float64) float64{
	"__add": func(a, b float64) float64 { return a + b },
	"__sub": func(a, b float64) float64 { return a - b },
	"__mul": func(a, b float64) float64 { return a * b },
	"__div": func(a, b float64) float64 { return a / b },
	"__mod": func(a, b float64) float64 { return a - float64(math.Floor(a/b)*b) },
	"__pow": math.Pow,
	"__unm": func(a, _ float64) float64 { return -a },
}

// coercions returns metamethods for arithmetic on strings, which gopher-lua would parse by the
// rules of Go.
func coercions() library {
	methods := library{}
	for event, apply := range arithmetic {
		methods[event] = func(m *machine) int {
			left, right := m.l.Get(1), m.l.Get(m.l.GetTop())
			if fn := m.l.GetMetaField(right, event); right.Type() == lua.LTTable && fn != lua.LNil {
				return m.push(m.call(fn, left, right))
			}
			a, isLeftValid := m.asNumber(left)
			b, isRightValid := m.asNumber(right)
			if isLeftValid && isRightValid {
				return m.push(lua.LNumber(apply(a, b)))
			}
			if isLeftValid {
				left = right
			}
			m.raise("attempt to perform arithmetic on a %s value", left.Type())
			return 0
		}
	}
	return methods
}

// typeErrors returns metamethods that give the common mistakes with nil and false Lua's messages.
func typeErrors() library {
	methods := coercions()
	for event, verb := range map[string]string{"__index": "index", "__call": "call",
		"__len": "get length of"} {
		methods[event] = func(m *machine) int {
			m.raise("attempt to %s a %s value", verb, m.l.Get(1).Type())
			return 0
		}
	}
	return methods
}
