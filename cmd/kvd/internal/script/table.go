package script

import (
	"maps"
	"math"
	"math/bits"
	"slices"

	lua "github.com/yuin/gopher-lua"
)

// gopher-lua stores every positive integer key in a dense array. This file instead divides the keys
// between the array part and the hash part as Lua 5.1 does, because that decides both the memory of
// a sparse table and the length of a table with holes. Numeric keys must therefore never be passed
// to the methods of LTable, except RawGetH and RawSetH.
//
// The size of the array part is the length of its slice, including any nils. The size of the hash
// part is the largest power of two within the capacity of its list of keys.
//
// The private fields of an LTable are reached through the accessors in internals.go. tableArray is
// the array part. tableStrings and tableOthers are the maps of the hash part, tableKeys is its list
// of keys, and tablePositions has their indexes in that list. The methods charge and step count
// memory and work against the limits of the script; see limits.go.

// arrayIndex returns the position that a key has in an array part of sufficient size, or 0.
func arrayIndex(key lua.LValue) int {
	n, ok := key.(lua.LNumber)
	isInRange := n >= 1 && n <= 1<<maxArrayBits // false for NaN
	if !ok || !isInRange || n != lua.LNumber(int(n)) {
		return 0
	}
	return int(n)
}

const maxArrayBits = 26

// arraySlot returns the element of the array part for a key, or nil.
func arraySlot(t *lua.LTable, key lua.LValue) *lua.LValue {
	if i, array := arrayIndex(key), *tableArray.of(t); i > 0 && i <= len(array) {
		return &array[i-1]
	}
	return nil
}

// lookup returns a field of a table without metamethods.
func lookup(t *lua.LTable, key lua.LValue) lua.LValue {
	if slot := arraySlot(t, key); slot != nil {
		return *slot
	}
	return t.RawGetH(key)
}

func element(t *lua.LTable, i int) lua.LValue { return lookup(t, lua.LNumber(i)) }

// length returns the result of the operator #. If the table has holes, that is the element before a
// hole at which the binary search of Lua 5.1 arrives.
func length(t *lua.LTable) int {
	// Find an index that is present (or 0) and a larger one that is absent, and then bisect.
	present := 0
	absent := len(*tableArray.of(t))
	if absent == 0 || element(t, absent) != lua.LNil {
		present = absent
		absent++
	}
	for element(t, absent) != lua.LNil && absent <= math.MaxInt32/2 {
		present = absent
		absent = 2 * absent
	}

	for absent-present > 1 {
		if middle := (present + absent) / 2; element(t, middle) == lua.LNil {
			absent = middle
		} else {
			present = middle
		}
	}
	return present
}

// store assigns to a field of a table without metamethods, and charges for the table's growth.
func (m *machine) store(t *lua.LTable, key, value lua.LValue) {
	switch n, isNumber := key.(lua.LNumber); {
	case key == lua.LNil:
		m.raise("table index is nil")
	case isNumber && math.IsNaN(float64(n)):
		m.raise("table index is NaN")
	}

	isNew := arraySlot(t, key) == nil && !hasHashKey(t, key)
	if isNew {
		m.growFor(t, key)
	}
	if slot := arraySlot(t, key); slot != nil {
		*slot = rebox(value)
		return
	}
	if isNew && value == lua.LNil {
		return
	}

	if isNew {
		m.charge(entryBytes)
	}
	if named := tableStrings.of(t); *named == nil && key.Type() == lua.LTString {
		*named = map[string]lua.LValue{} // gopher-lua would allocate room for 32 entries
	}
	t.RawSetH(rebox(key), rebox(value))
}

// storeItems stores a group of a constructor's items after the first offset elements.
func (m *machine) storeItems(t *lua.LTable, offset int, items []lua.LValue) {
	if n := offset + len(items); n > len(*tableArray.of(t)) {
		m.resize(t, n, hashSize(t))
	}
	for i, v := range items {
		(*tableArray.of(t))[offset+i] = rebox(v)
	}
}

// hashSize returns the size of the hash part: the capacity of its list of keys, rounded down to a
// power of two, or 0. The shift is evaluated before the division.
func hashSize(t *lua.LTable) int { return 1 << bits.Len(uint(cap(*tableKeys.of(t)))) / 2 }

// hasHashKey also finds a key that has been deleted since the last call of resize.
func hasHashKey(t *lua.LTable, key lua.LValue) bool {
	_, ok := (*tablePositions.of(t))[key]
	return ok
}

// growFor resizes a table if it has no space for a new key.
func (m *machine) growFor(t *lua.LTable, key lua.LValue) {
	keys := *tableKeys.of(t)
	switch {
	case len(*tableStrings.of(t))+len(*tableOthers.of(t)) >= hashSize(t):
		m.rehash(t, key)
	case len(keys) == cap(keys): // deleted keys fill the list
		m.resize(t, len(*tableArray.of(t)), hashSize(t))
	}
}

// rehash gives the array part the largest size that is a power of two and more than half used, and
// leaves the other keys to the hash part.
func (m *machine) rehash(t *lua.LTable, newKey lua.LValue) {
	var counts [maxArrayBits + 1]int // counts[b] is the number of keys in (2^(b-1), 2^b]
	total := 0
	count := func(index int) {
		total++
		if index > 0 {
			counts[bits.Len(uint(index-1))]++
		}
	}

	count(arrayIndex(newKey))
	for i, v := range *tableArray.of(t) {
		if v != lua.LNil {
			count(i + 1)
		}
	}

	for _, key := range *tableKeys.of(t) {
		if t.RawGetH(key) != lua.LNil {
			count(arrayIndex(key))
		}
	}

	m.step(len(*tableArray.of(t)) / bytesPerStep)
	arraySize := 0
	inArray := 0
	sum := 0
	for b, n := range counts {
		sum += n
		if sum > 1<<b/2 {
			arraySize = 1 << b
			inArray = sum
		}
	}
	m.resize(t, arraySize, total-inArray)
}

// resize sets the size of the array part, makes room for n keys in the hash part, and moves each
// key to its part. It drops the deleted keys, and keeps the order of the others.
func (m *machine) resize(t *lua.LTable, arraySize, n int) {
	var surplus []lua.LValue
	if array := tableArray.of(t); arraySize != len(*array) {
		old := *array
		m.charge(slotBytes * int64(max(arraySize-len(old), 0)))
		*array = slices.Repeat([]lua.LValue{lua.LNil}, arraySize)
		surplus = old[copy(*array, old):]
	}

	if n > 0 || hashSize(t) > 0 {
		m.resizeHash(t, 1<<bits.Len(uint(max(2*n-1, 0)))/2) // n, rounded up to a power of two
	}

	for i, value := range surplus {
		if value != lua.LNil {
			m.charge(entryBytes)
			t.RawSetH(lua.LNumber(arraySize+i+1), value)
		}
	}
}

func (m *machine) resizeHash(t *lua.LTable, size int) {
	keys := tableKeys.of(t)
	positions := tablePositions.of(t)
	oldKeys := *keys
	oldSize := hashSize(t)
	if oldKeys == nil {
		m.charge(hashBytes)
		*positions = map[lua.LValue]int{}
	}

	m.charge(slotBytes * int64(max(size-oldSize, 0)))
	m.step(len(oldKeys))
	*keys = make([]lua.LValue, 0, size+size/2) // the excess is for deleted keys
	for _, key := range oldKeys {
		value := t.RawGetH(key)
		if slot := arraySlot(t, key); slot != nil {
			*slot = value
			t.RawSetH(key, lua.LNil)
		} else if value != lua.LNil {
			(*positions)[key] = len(*keys)
			*keys = append(*keys, key)
			continue
		}
		delete(*positions, key)
	}

	if size < oldSize {
		compact(positions)
		compact(tableStrings.of(t))
		compact(tableOthers.of(t))
	}
}

// compact releases the memory that a map keeps after deletions.
func compact[K comparable, V any](m *map[K]V) { *m = maps.Collect(maps.All(*m)) }

// nextEntry returns the entry after a key: first those of the array part, and then the others in
// the order of insertion. The key before the first entry and after the last is nil.
func (m *machine) nextEntry(t *lua.LTable, key lua.LValue) (next, value lua.LValue) {
	array := *tableArray.of(t)
	keys := *tableKeys.of(t)
	start := arrayIndex(key)
	if key != lua.LNil && arraySlot(t, key) == nil {
		position, ok := (*tablePositions.of(t))[key]
		if !ok {
			m.raise("invalid key to 'next'")
		}
		start = len(array) + position + 1
	}

	for i := start; i < len(array)+len(keys); i++ {
		if i%bytesPerStep == 0 {
			m.step(1)
		}
		if i < len(array) {
			if array[i] != lua.LNil {
				return lua.LNumber(i + 1), array[i]
			}
		} else if value := t.RawGetH(keys[i-len(array)]); value != lua.LNil {
			return keys[i-len(array)], value
		}
	}

	return lua.LNil, lua.LNil
}

// rebox gives a number its own allocation. The interpreter allocates numbers in blocks of 32, and
// one stored number would otherwise keep its whole block alive.
func rebox(v lua.LValue) lua.LValue {
	if n, ok := v.(lua.LNumber); ok {
		return lua.LNumber(math.Float64frombits(math.Float64bits(float64(n))))
	}
	return v
}
