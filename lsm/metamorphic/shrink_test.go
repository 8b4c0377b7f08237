package metamorphic

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"
)

// shrinker minimizes a failing list. It calls fails on candidates until the deadline.
type shrinker struct {
	fails    func([]op) bool
	deadline time.Time
	ops      []op // the shortest failing list so far
}

// shrink returns a failing list from which no operation can be removed, or the shortest one that it found by the
// deadline. ops must fail.
func shrink(ops []op, fails func([]op) bool, within time.Duration) []op {
	s := &shrinker{fails: fails, deadline: time.Now().Add(within), ops: ops}
	for again := true; again; {
		again = s.dropChunks()
		again = s.simplify() || again
	}
	return s.ops
}

// try keeps a candidate that fails.
func (s *shrinker) try(candidate []op) bool {
	if time.Now().After(s.deadline) || !s.fails(candidate) {
		return false
	}
	s.ops = candidate
	return true
}

// dropChunks tries to remove halves, then quarters, and so on down to single operations. It starts at the end, so that
// operations after the failure are removed first.
func (s *shrinker) dropChunks() (shorter bool) {
	for size := max(1, len(s.ops)/2); ; size /= 2 {
		for end := len(s.ops); end > 0; end -= size {
			from := max(0, end-size)
			if s.try(slices.Concat(s.ops[:from], s.ops[min(end, len(s.ops)):])) {
				shorter = true
			}
		}
		if size <= 1 {
			return shorter
		}
	}
}

// simplify simplifies the operands of the operations.
func (s *shrinker) simplify() (simpler bool) {
	if s.renameKeys() {
		simpler = true
	}
	for i := 0; i < len(s.ops); i++ {
		for again := true; again; {
			again = false
			for _, o := range simplerOps(s.ops[i]) {
				candidate := slices.Clone(s.ops)
				candidate[i] = o
				if s.try(candidate) {
					simpler, again = true, true
					break
				}
			}
		}
	}
	return simpler
}

// simplerOps returns possible replacements for an operation, the most aggressive first. No replacement undoes another,
// so simplify terminates.
func simplerOps(o op) (list []op) {
	with := func(i int, word string) {
		if i < len(o) && o[i] != word {
			c := slices.Clone(o)
			c[i] = word
			list = append(list, c)
		}
	}
	if o.keysOnly() {
		list = append(list, o[:len(o)-1])
	}
	switch o[0] {
	case "batch":
		if writes := writesOf(o); len(writes) == 1 {
			words := writes[0].words()
			return append(list, slices.Concat(op{words[0], o[1]}, words[1:], op{o[2]}))
		}
		list = simplerWrites(o)
		with(2, "sync")
	case "ingest":
		list = simplerWrites(o)
		with(2, "99")
	case "multiget":
		for i := 2; i < len(o); i++ {
			list = append(list, slices.Concat(o[:i], o[i+1:]))
		}
	case "begin":
		with(2, "writable")
		with(3, "sync")
	case "commit":
		with(2, "close")
	case "put":
		for _, v := range simplerValues(o[3]) {
			with(3, v)
		}
		with(4, "sync")
	case "delete":
		with(3, "sync")
	case "deleterange":
		with(4, "sync")
	case "iter":
		with(3, "-")
		with(4, "-")
	case "scan":
		with(2, "-")
		with(3, "-")
		with(4, "forward")
	case "compact":
		with(1, "-")
		with(2, "-")
	case "next", "prev":
		if n, _ := strconv.Atoi(o[2]); n > 1 {
			with(2, "1")
			with(2, strconv.Itoa(n-1))
		}
	case "crash":
		if len(o) > 4 {
			list = append(list, o[:4])
		}
		with(3, "sync")
		with(1, "KeepNone")
		with(2, "0")
	case "interrupt":
		with(1, "KeepNone")
	case "checkpoint":
		with(2, "readonly")
	}
	return list
}

// simplerWrites returns variants of a batch or an ingestion with fewer writes or simpler values.
func simplerWrites(o op) (list []op) {
	writes := writesOf(o)
	rebuilt := func(writes []write) {
		c := slices.Clone(o[:3])
		for _, w := range writes {
			c = append(c, w.words()...)
		}
		if c.check() == nil { // a range deletion cannot move from an overlay into a table
			list = append(list, c)
		}
	}
	if n := len(writes); n > 2 {
		rebuilt(writes[:n/2])
		rebuilt(writes[n/2:])
	}
	for i := range writes {
		rebuilt(slices.Concat(writes[:i], writes[i+1:]))
	}
	for i, w := range writes {
		if w.verb != "put" {
			continue
		}
		for _, v := range simplerValues(w.value) {
			changed := slices.Clone(writes)
			changed[i].value = v
			rebuilt(changed)
		}
	}
	return list
}

func simplerValues(text string) []string {
	v, err := parseValue(text)
	if err != nil || v.size == 0 {
		return nil // a delete, or as simple as can be
	}
	list := []string{value{}.String()}
	if v.fill > 1 || v.size > 1 {
		list = append(list, value{1, 0}.String())
	}
	if v.size > 2 {
		list = append(list, value{v.size / 2, v.fill}.String())
	}
	if v.fill > 1 {
		list = append(list, value{v.size, v.fill % 2}.String())
	}
	return list
}

// renameKeys replaces the keys with short ones in the same order. If the list then passes, it replaces as many as it
// can while the list still fails.
func (s *shrinker) renameKeys() bool {
	texts := map[string]string{} // key to text
	for _, o := range s.ops {
		for _, i := range keyWords(o) {
			texts[string(keyOf(o[i]))] = o[i]
		}
	}
	simple := func(n int) string { return keyText(fmt.Sprintf("k%0*d", len(fmt.Sprint(len(texts)-1)), n)) }
	names, all := map[string]string{}, true
	for i, key := range slices.Sorted(maps.Keys(texts)) {
		names[texts[key]] = simple(i)
		all = all && texts[key] == simple(i)
	}
	if all {
		return false
	}
	rename := func(names map[string]string) bool {
		candidate := make([]op, len(s.ops))
		for i, o := range s.ops {
			candidate[i] = slices.Clone(o)
			for _, j := range keyWords(o) {
				if name, ok := names[o[j]]; ok {
					candidate[i][j] = name
				}
			}
		}
		return s.try(candidate)
	}
	if rename(names) {
		return true
	}
	some := false
	for _, text := range slices.Sorted(maps.Keys(names)) {
		if len(text) > len(names[text]) && rename(map[string]string{text: names[text]}) {
			some = true
		}
	}
	return some
}

// keyWords returns the indexes of an operation's keys.
func keyWords(o op) (at []int) {
	for i, word := range o {
		if word[0] == '"' {
			at = append(at, i)
		}
	}
	return at
}
