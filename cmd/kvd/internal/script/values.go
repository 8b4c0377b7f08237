package script

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	lua "github.com/yuin/gopher-lua"
)

// This file creates and converts Lua values, and reads the arguments of library functions. The
// calls of m.charge and m.chargeScan count memory and work against the limits of a script; see
// limits.go.

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }

// push pushes the results of a library function and returns their number, as that function must.
func (m *machine) push(values ...lua.LValue) int {
	for _, v := range values {
		m.state.Push(v)
	}
	return len(values)
}

// newString returns a copy of s, so that a substring does not keep the whole string alive.
func (m *machine) newString(s string) lua.LValue {
	m.charge(stringBytes + int64(len(s)))
	return lua.LString(strings.Clone(s))
}

func (m *machine) newBytes(b []byte) lua.LValue {
	m.charge(stringBytes + int64(len(b)))
	return lua.LString(b)
}

// newTable returns a table with room for a sequence of items, and for a number of other keys.
func (m *machine) newTable(items, others int) *lua.LTable {
	m.charge(tableBytes)
	t := m.state.CreateTable(0, 0)
	m.resize(t, items, others)
	return t
}

// record returns a table with one field.
func (m *machine) record(name string, v lua.LValue) lua.LValue {
	t := m.newTable(0, 1)
	m.store(t, lua.LString(name), v)
	return t
}

func (m *machine) stringList(list [][]byte) lua.LValue {
	t := m.newTable(len(list), 0)
	for i, s := range list {
		m.store(t, lua.LNumber(i+1), m.newBytes(s))
	}
	return t
}

// asString converts a string or a number.
func asString(value lua.LValue) (string, bool) {
	switch v := value.(type) {
	case lua.LString:
		return string(v), true
	case lua.LNumber:
		return formatNumber(float64(v), luaDigits), true
	}
	return "", false
}

// plainString is tostring without metamethods. It does not reveal addresses, which would differ
// between two executions of a script.
func plainString(v lua.LValue) string {
	if s, ok := asString(v); ok {
		return s
	}
	if v.Type() == lua.LTNil || v.Type() == lua.LTBool {
		return v.String()
	}
	return v.Type().String() + ": 0x0"
}

// asNumber converts a number or a numeric string.
func (m *machine) asNumber(value lua.LValue) (float64, bool) {
	switch v := value.(type) {
	case lua.LNumber:
		return float64(v), true
	case lua.LString:
		m.chargeScan(string(v))
		return parseNumber(string(v))
	}
	return 0, false
}

// The methods below concern the argument at position i of a library function, counted from 1. If it
// is missing or has the wrong type, they raise a Lua error and do not return.

func (m *machine) badArgument(i int, reason string) {
	name := "?"
	if d, ok := m.state.GetStack(0); ok {
		if _, err := m.state.GetInfo("n", d, nil); err == nil {
			name = abridge(d.Name)
		}
	}
	m.raise("bad argument #%d to '%s' (%s)", i, name, reason)
}

func (m *machine) wrongType(i int, want string) {
	got := m.state.Get(i).Type().String()
	if i > m.state.GetTop() {
		got = "no value"
	}
	m.badArgument(i, fmt.Sprintf("%s expected, got %s", want, got))
}

func (m *machine) anyArg(i int) lua.LValue {
	if i > m.state.GetTop() {
		m.badArgument(i, "value expected")
	}
	return m.state.Get(i)
}

func (m *machine) stringArg(i int) string {
	s, ok := asString(m.state.Get(i))
	if !ok {
		m.wrongType(i, "string")
	}
	return s
}

func (m *machine) numberArg(i int) float64 {
	n, ok := m.asNumber(m.state.Get(i))
	if !ok {
		m.wrongType(i, "number")
	}
	return n
}

// intArg clamps the argument to a limit that exceeds every length, but is small enough that the sum
// of two arguments does not overflow.
func (m *machine) intArg(i int) int {
	const limit = 1<<30 - 1
	n := m.numberArg(i)
	if math.IsNaN(n) {
		return 0
	}
	return int(max(min(n, limit), -limit))
}

func (m *machine) optionalInt(i, otherwise int) int {
	if m.state.Get(i) == lua.LNil {
		return otherwise
	}
	return m.intArg(i)
}

func (m *machine) optionalString(i int, otherwise string) string {
	if m.state.Get(i) == lua.LNil {
		return otherwise
	}
	return m.stringArg(i)
}

func (m *machine) tableArg(i int) *lua.LTable {
	t, ok := m.state.Get(i).(*lua.LTable)
	if !ok {
		m.wrongType(i, "table")
	}
	return t
}

func (m *machine) writableArg(i int) *lua.LTable {
	t := m.tableArg(i)
	if m.isReadOnly(t) {
		modifyReadOnly(m) // raises the Lua error for an attempt to modify it
	}
	return t
}
