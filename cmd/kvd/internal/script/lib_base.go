package script

import (
	"errors"
	"iter"
	"strconv"
	"strings"

	lua "github.com/yuin/gopher-lua"
)

// baseLibrary has the global functions of Lua 5.1. Each is a builtin (machine.go): it takes its
// arguments from the stack, pushes its results and returns their number. Methods such as anyArg and
// tableArg raise a Lua error if the argument is missing or has the wrong type (values.go). step and
// charge count time and memory against the limits of the script (limits.go).
var baseLibrary = library{
	"assert": baseAssert, "error": baseError, "pcall": basePcall, "xpcall": baseXpcall,
	"getmetatable": baseGetMetatable, "setmetatable": baseSetMetatable, "select": baseSelect,
	"tonumber": baseToNumber, "tostring": baseToString, "unpack": baseUnpack,
	"load": baseLoad, "collectgarbage": baseCollectGarbage,
	"loadstring": func(m *machine) int { return m.load(m.stringArg(1)) },
	"gcinfo":     func(m *machine) int { return m.push(lua.LNumber(m.bytes >> 10)) },
	"ipairs":     func(m *machine) int { return m.push(m.nextItem, m.tableArg(1), lua.LNumber(0)) },
	"pairs":      func(m *machine) int { return m.push(m.next, m.tableArg(1), lua.LNil) },
	"rawequal":   func(m *machine) int { return m.push(lua.LBool(m.anyArg(1) == m.anyArg(2))) },
	"rawget":     func(m *machine) int { return m.push(lookup(m.tableArg(1), m.anyArg(2))) },
	"type":       func(m *machine) int { return m.push(lua.LString(m.anyArg(1).Type().String())) },
	"rawset": func(m *machine) int {
		m.store(m.writableArg(1), m.anyArg(2), m.anyArg(3))
		return m.push(m.state.Get(1))
	},
}

func baseAssert(m *machine) int {
	if lua.LVIsFalse(m.anyArg(1)) {
		m.raise("%s", m.optionalString(2, "assertion failed!"))
	}
	return m.state.GetTop()
}

func baseError(m *machine) int {
	failure := m.state.Get(1)
	if s, ok := asString(failure); ok && m.optionalInt(2, 1) > 0 {
		m.charge(int64(len(s)))
		failure = lua.LString(m.position(m.optionalInt(2, 1)) + s)
	}
	throw(failure)
	return 0
}

// basePcall returns the message of a failed redis.call as a string, as in Redis.
func basePcall(m *machine) int {
	m.anyArg(1)
	failure := m.protect(m.state.GetTop()-1, lua.LNil)
	if t, ok := failure.(*lua.LTable); ok && lua.LVCanConvToString(t.RawGetString("err")) {
		failure = t.RawGetString("err")
	}
	return m.protectedResults(failure)
}

func baseXpcall(m *machine) int {
	handler := m.anyArg(2)
	m.state.SetTop(2)
	m.state.Push(m.state.Get(1)) // the function to call must be on top
	failure := m.protect(0, handler)

	// Remove the two arguments, which leaves the results.
	m.state.Remove(1)
	m.state.Remove(1)
	return m.protectedResults(failure)
}

// protectedResults returns the results of pcall or xpcall, given the result of machine.protect. It
// passes on a fatal error, which a script must not be able to catch.
func (m *machine) protectedResults(failure lua.LValue) int {
	if m.fatal != nil {
		m.abort(m.fatal)
	}
	if failure == nil {
		m.state.Insert(lua.LTrue, 1)
		return m.state.GetTop()
	}
	m.chargeFailure(failure)
	return m.push(lua.LFalse, failure)
}

// baseGetMetatable hides the metatables that newMachine gives to libraries, nil and booleans, which
// have none in Lua.
func baseGetMetatable(m *machine) int {
	v := m.anyArg(1)
	meta := m.state.GetMetatable(v)
	if meta != m.noMeta && v != lua.LNil && v.Type() != lua.LTBool {
		return m.push(meta)
	}
	return m.push(lua.LNil)
}

func baseSetMetatable(m *machine) int {
	t := m.writableArg(1)
	meta := m.anyArg(2)
	if meta != lua.LNil && meta.Type() != lua.LTTable {
		m.badArgument(2, "nil or table expected")
	}
	if m.state.GetMetaField(t, "__metatable") != lua.LNil {
		m.raise("cannot change a protected metatable")
	}
	t.Metatable = meta
	return m.push(t)
}

func baseNext(m *machine) int {
	key, value := m.nextEntry(m.tableArg(1), m.state.Get(2))
	if key == lua.LNil {
		return m.push(key)
	}
	return m.push(key, value)
}

func baseNextItem(m *machine) int {
	key := lua.LNumber(m.numberArg(2) + 1)
	if value := lookup(m.tableArg(1), key); value != lua.LNil {
		return m.push(key, value)
	}
	return 0
}

// pairs iterates over a table in a deterministic order: the array, then by first insertion.
// tableArray and tableKeys give access to unexported fields of the table; see internals.go.
func (m *machine) pairs(t *lua.LTable) iter.Seq2[lua.LValue, lua.LValue] {
	return func(yield func(key, value lua.LValue) bool) {
		for i, v := range *tableArray.of(t) {
			m.step(1)
			if v != lua.LNil && !yield(lua.LNumber(i+1), v) {
				return
			}
		}
		for _, key := range *tableKeys.of(t) {
			m.step(1)
			if v := t.RawGetH(key); v != lua.LNil && !yield(key, v) {
				return
			}
		}
	}
}

// count returns the number of entries in a table.
func (m *machine) count(t *lua.LTable) (n int) {
	for range m.pairs(t) {
		n++
	}
	return n
}

func baseSelect(m *machine) int {
	count := m.state.GetTop() - 1
	if m.state.Get(1) == lua.LString("#") {
		return m.push(lua.LNumber(count))
	}
	i := m.intArg(1)
	if i < 0 {
		i += count + 1
	}
	if i < 1 {
		m.badArgument(1, "index out of range")
	}
	// The results are the last arguments, which are on top of the stack already.
	return max(count-i+1, 0)
}

func baseToNumber(m *machine) int {
	base := m.optionalInt(2, 10)
	if base == 10 {
		if n, ok := m.asNumber(m.anyArg(1)); ok {
			return m.push(lua.LNumber(n))
		}
		return m.push(lua.LNil)
	}

	if base < 2 || base > 36 {
		m.badArgument(2, "base out of range")
	}

	m.chargeScan(m.stringArg(1))
	s, isNegative := strings.CutPrefix(strings.Trim(m.stringArg(1), spaces), "-")
	if base == 16 && len(s) > 2 && strings.EqualFold(s[:2], "0x") {
		s = s[2:]
	}

	n, err := strconv.ParseUint(s, base, 64)
	switch {
	case err != nil && !errors.Is(err, strconv.ErrRange):
		return m.push(lua.LNil)
	case isNegative:
		n = -n
	}
	return m.push(lua.LNumber(n))
}

func baseToString(m *machine) int {
	v := m.anyArg(1)
	if fn := m.state.GetMetaField(v, "__tostring"); fn != lua.LNil {
		return m.push(m.call(fn, v))
	}
	switch v.Type() {
	case lua.LTString:
		return m.push(v)
	case lua.LTTable, lua.LTFunction:
		return m.push(m.newString(v.Type().String() + ": 0x" + m.identify(v)))
	}
	return m.push(m.newString(plainString(v)))
}

// identify returns the number that tostring shows in place of the address of a table or a function.
// Objects are numbered in the order of the calls. Distinct objects get distinct numbers, because
// scripts use the result as a key.
func (m *machine) identify(v lua.LValue) string {
	if m.identities == nil {
		m.identities = m.newTable(0, 0)
	}
	if m.identities.RawGetH(v) == lua.LNil {
		m.store(m.identities, v, lua.LNumber(len(*tableKeys.of(m.identities))+1))
	}
	return strconv.FormatInt(int64(m.identities.RawGetH(v).(lua.LNumber)), 16)
}

// maxResults is the number of values that a library function can return, as in Redis.
const maxResults = 8000

func baseUnpack(m *machine) int {
	t := m.tableArg(1)
	first, last := m.optionalInt(2, 1), m.optionalInt(3, length(t))
	if last-first >= maxResults {
		m.raise("too many results to unpack")
	}
	for i := first; i <= last; i++ {
		m.step(1)
		m.state.Push(element(t, i))
	}
	return max(last-first+1, 0)
}

// baseLoad compiles the pieces that a Lua function returns. whilePinned keeps the collected text
// counted against the memory limit while that function runs; see limits.go.
func baseLoad(m *machine) int {
	source := buffer{m: m}
	for {
		var piece lua.LValue
		source.whilePinned(func() { piece = m.call(m.anyArg(1)) })
		s, ok := asString(piece)
		switch {
		case !ok && piece != lua.LNil:
			return m.push(lua.LNil, lua.LString("reader function must return a string"))
		case s == "":
			return m.load(string(source.data))
		}
		source.write(s)
	}
}

// load compiles a chunk like any script. Its code stays charged until the script ends.
func (m *machine) load(source string) int {
	if len(source) > maxTextBytes {
		return m.push(lua.LNil, lua.LString("the chunk is longer than 256 KiB"))
	}
	m.promote(medium) // a script that compiles must wait for admission; see admission.go
	name := abridge(m.optionalString(2, "[string]"))
	var proto *lua.FunctionProto
	var size int64
	needed, err := survey(source, name)
	if err == nil {
		m.reserveBriefly(needed)
		proto, size, err = compile(source, name)
	}

	m.check()
	if err != nil {
		return m.push(lua.LNil, m.newString(err.Error()))
	}
	m.charge(size)
	m.pinned += size
	return m.push(m.state.NewFunctionFromProto(proto))
}

// baseCollectGarbage never runs the garbage collector, which belongs to the whole process.
func baseCollectGarbage(m *machine) int {
	if m.optionalString(1, "collect") == "count" {
		return m.push(lua.LNumber(m.bytes) / 1024)
	}
	return m.push(lua.LNumber(0))
}
