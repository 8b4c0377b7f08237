package script

import (
	"sort"

	lua "github.com/yuin/gopher-lua"
)

var tableLibrary = library{
	"concat": tableConcat, "insert": tableInsert, "remove": tableRemove, "sort": tableSort,
	"maxn": tableMaxN,
	"getn": func(m *machine) int { return m.push(lua.LNumber(m.tableArg(1).Len())) },
}

func tableConcat(m *machine) int {
	t, separator, out := m.tableArg(1), m.optionalString(2, ""), buffer{m: m}
	for i, last := m.optionalInt(3, 1), m.optionalInt(4, t.Len()); i <= last; i++ {
		m.step(1)
		s, ok := asString(t.RawGet(lua.LNumber(i)))
		if !ok {
			m.raise("invalid value (%s) at index %d in table for 'concat'",
				t.RawGet(lua.LNumber(i)).Type(), i)
		}
		if out.write(s); i < last {
			out.write(separator)
		}
	}
	return m.push(out.value())
}

func tableInsert(m *machine) int {
	t, args := m.writableArg(1), m.l.GetTop()
	n := t.Len()
	position := n + 1
	if args == 3 {
		position = m.intArg(2)
	} else if args != 2 {
		m.raise("wrong number of arguments to 'insert'")
	}
	if position >= 1 && position <= n {
		m.store(t, lua.LNumber(n+1), t.RawGetInt(n))
		m.step((n - position) / bytesPerStep)
		array := *tableArray.of(t)
		copy(array[position:n], array[position-1:])
	}
	m.store(t, lua.LNumber(position), m.l.Get(args))
	return 0
}

func tableRemove(m *machine) int {
	t := m.writableArg(1)
	n := t.Len()
	position := m.optionalInt(2, n)
	if position < 1 || position > n {
		return 0
	}
	m.step((n - position) / bytesPerStep)
	array := tableArray.of(t)
	removed := (*array)[position-1]
	copy((*array)[position-1:], (*array)[position:n])
	(*array)[n-1] = lua.LNil
	trim(t)
	return m.push(removed)
}

// tableSort sorts a copy, because the comparison function may change the table. The copy is on the
// stack, where a measurement finds it.
func tableSort(m *machine) int {
	t, less := m.writableArg(1), m.l.Get(2)
	if less != lua.LNil && less.Type() != lua.LTFunction {
		m.wrongType(2, "function")
	}
	sorted := m.newTable(t.Len())
	m.l.Push(sorted)
	values := append(*tableArray.of(sorted), (*tableArray.of(t))[:t.Len()]...)
	*tableArray.of(sorted) = values
	sort.Slice(values, func(i, j int) bool {
		if m.step(1); less == lua.LNil {
			return m.l.LessThan(values[i], values[j])
		}
		return lua.LVAsBool(m.call(less, values[i], values[j]))
	})
	for i, v := range values {
		m.store(t, lua.LNumber(i+1), v)
	}
	return 0
}

func tableMaxN(m *machine) int {
	var largest lua.LNumber
	for key := range m.pairs(m.tableArg(1)) {
		if n, ok := key.(lua.LNumber); ok {
			largest = max(largest, n)
		}
	}
	return m.push(largest)
}
