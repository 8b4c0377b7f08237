package script

import lua "github.com/yuin/gopher-lua"

// tableLibrary is the library "table" of Lua 5.1. Each function takes its arguments from the Lua
// stack (see values.go), and returns the number of results that it has pushed. The functions access
// tables through the helpers of table.go, which count their growth against the script's memory
// limit. m.step counts work against its limit on running time; see limits.go.
var tableLibrary = library{
	"concat": tableConcat, "insert": tableInsert, "remove": tableRemove, "sort": tableSort,
	"maxn": tableMaxN,
	"getn": func(m *machine) int { return m.push(lua.LNumber(length(m.tableArg(1)))) },
}

func tableConcat(m *machine) int {
	t := m.tableArg(1)
	separator := m.optionalString(2, "")
	out := buffer{m: m}
	for i, last := m.optionalInt(3, 1), m.optionalInt(4, length(t)); i <= last; i++ {
		m.step(1)
		s, ok := asString(element(t, i))
		if !ok {
			m.raise("invalid value (%s) at index %d in table for 'concat'",
				element(t, i).Type(), i)
		}
		out.write(s)
		if i < last {
			out.write(separator)
		}
	}

	return m.push(out.value())
}

func tableInsert(m *machine) int {
	t := m.writableArg(1)
	args := m.state.GetTop()
	n := length(t)
	position := n + 1
	if args == 3 {
		position = m.intArg(2)
	} else if args != 2 {
		m.raise("wrong number of arguments to 'insert'")
	}
	if position <= n {
		m.store(t, lua.LNumber(n+1), element(t, n))
		m.move(t, position+1, position, n-position)
	}
	m.store(t, lua.LNumber(position), m.state.Get(args))
	return 0
}

func tableRemove(m *machine) int {
	t := m.writableArg(1)
	n := length(t)
	position := m.optionalInt(2, n)
	if position < 1 || position > n {
		return 0
	}
	removed := element(t, position)
	m.move(t, position, position+1, n-position)
	m.store(t, lua.LNumber(n), lua.LNil)
	return m.push(removed)
}

// move copies n elements of a table to a range that may overlap with them. If both ranges are in
// the table's array part, which tableArray (internals.go) exposes, that is a single copy, in which
// each element counts only as much work as one byte.
func (m *machine) move(t *lua.LTable, to, from, n int) {
	if array := *tableArray.of(t); min(to, from) >= 1 && max(to, from)-1+n <= len(array) {
		m.step(n / bytesPerStep)
		copy(array[to-1:], array[from-1:][:n])
		return
	}
	for i := range n {
		if to > from {
			i = n - 1 - i
		}
		m.step(1)
		m.store(t, lua.LNumber(to+i), element(t, from+i))
	}
}

// tableSort sorts a copy, because the comparison function may change the table. The copy is on the
// Lua stack, so that machine.measure counts it as memory in use.
func tableSort(m *machine) int {
	t := m.writableArg(1)
	less := m.state.Get(2)
	if less != lua.LNil && less.Type() != lua.LTFunction {
		m.wrongType(2, "function")
	}

	sorted := m.newTable(length(t), 0)
	m.state.Push(sorted)
	values := *tableArray.of(sorted)
	for i := range values {
		values[i] = element(t, i+1)
	}

	quicksort(values, func(a, b lua.LValue) bool {
		m.step(1)
		if less == lua.LNil {
			return m.state.LessThan(a, b)
		}
		return lua.LVAsBool(m.call(less, a, b))
	})

	for i, v := range values {
		m.store(t, lua.LNumber(i+1), v)
	}
	return 0
}

// quicksort chooses its pivots as Lua 5.1 does, so that equal elements end in the same order.
func quicksort(v []lua.LValue, less func(a, b lua.LValue) bool) {
	order := func(i, j int) (wereSwapped bool) {
		wereSwapped = less(v[j], v[i])
		if wereSwapped {
			v[i], v[j] = v[j], v[i]
		}
		return wereSwapped
	}

	for len(v) > 1 {
		middle := (len(v) - 1) / 2
		last := len(v) - 1
		order(0, last)
		if len(v) > 2 && !order(0, middle) {
			order(middle, last)
		}
		if len(v) <= 3 {
			return
		}

		v[middle], v[last-1] = v[last-1], v[middle]
		p := 1 + partition(v[1:last], less)
		smaller := v[:p]
		larger := v[p+1:]
		if len(smaller) >= len(larger) {
			smaller, larger = larger, smaller
		}
		quicksort(smaller, less)
		v = larger
	}
}

// partition divides v around its last element, and returns the new index of that element.
func partition(v []lua.LValue, less func(a, b lua.LValue) bool) int {
	last := len(v) - 1
	for i, j := 0, last-1; ; i, j = i+1, j-1 {
		for i < last && less(v[i], v[last]) {
			i++
		}
		for j >= 0 && less(v[last], v[j]) {
			j--
		}
		if j < i {
			v[i], v[last] = v[last], v[i]
			return i
		}
		v[i], v[j] = v[j], v[i]
	}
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
