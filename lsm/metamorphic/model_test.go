package metamorphic

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"kvd/lsm"
)

// contents is a sorted, copy-on-write list of pairs.
type contents struct {
	pairs    []pair
	shared   bool
	readOnly bool
	changes  []change // all writes so far
}

func (c *contents) apply(writes []write) {
	for _, w := range writes {
		c.changes = append(c.changes, change{w.span(), w.verb == "deleterange"})
		switch w.verb {
		case "put":
			c.put(string(keyOf(w.key)), w.value)
		case "delete":
			c.delete(string(keyOf(w.key)))
		default:
			c.deleteRange(w.key, w.value)
		}
	}
}

// freeze returns an immutable view of the current pairs.
func (c *contents) freeze() []pair {
	c.shared = true
	return c.pairs
}

func search(pairs []pair, key string) (int, bool) {
	return slices.BinarySearchFunc(pairs, key, func(p pair, k string) int {
		return strings.Compare(p.key, k)
	})
}

func (c *contents) own() {
	if c.shared {
		c.pairs, c.shared = slices.Clone(c.pairs), false
	}
}

func (c *contents) put(key, text string) {
	c.own()
	p := pair{key, digestOf(text), text}
	i, ok := search(c.pairs, key)
	if ok {
		c.pairs[i] = p
		return
	}
	c.pairs = slices.Insert(c.pairs, i, p)
}

func (c *contents) delete(key string) {
	if i, ok := search(c.pairs, key); ok {
		c.own()
		c.pairs = slices.Delete(c.pairs, i, i+1)
	}
}

func (c *contents) deleteRange(lo, hi string) {
	from, gone := len(c.pairs)-len(within(c.pairs, lo, "-")), len(within(c.pairs, lo, hi))
	c.own()
	c.pairs = slices.Delete(c.pairs, from, from+gone)
}

// within returns the pairs of [lo, hi); "-" is open.
func within(pairs []pair, lo, hi string) []pair {
	if b := boundOf(lo); len(b) > 0 {
		i, _ := search(pairs, string(b))
		pairs = pairs[i:]
	}
	if b := boundOf(hi); len(b) > 0 {
		i, _ := search(pairs, string(b))
		pairs = pairs[:i]
	}
	return pairs
}

// modelIter is an iterator of the model: a position in the pairs that it saw at its creation.
type modelIter struct {
	pairs []pair
	at    int
	on    bool
	of    string // the database

	txn    *modelTxn // nil unless it reads a transaction or an indexed batch
	bounds span
}

// model is the reference implementation of the documented behavior, based on sorted lists.
type model struct {
	targets map[string]*contents // db, and the open checkpoints
	snaps   map[string][]pair
	iters   map[string]*modelIter
	txns    map[string]*modelTxn
	trace   *trace
}

// trace is the model's result for a list.
type trace struct {
	history []string
	after   [][]pair // contents of db before the first op and after each

	// mayConflict has the writes of each commit that succeeds in the history, but is also allowed to conflict.
	mayConflict map[int][]write
}

// runModel computes the history that every database must reproduce.
func runModel(ops []op) *trace {
	t := &trace{after: [][]pair{nil}, mayConflict: map[int][]write{}}
	m := &model{
		trace:   t,
		txns:    map[string]*modelTxn{},
		targets: map[string]*contents{"db": {}},
		snaps:   map[string][]pair{},
		iters:   map[string]*modelIter{},
	}
	for _, o := range ops {
		t.history = append(t.history, m.do(o))
		t.after = append(t.after, m.targets["db"].freeze())
	}
	return t
}

const skipped = "skipped" // the operation refers to a handle that is not open

func (m *model) do(o op) string {
	switch o[0] {
	case "put", "delete", "deleterange", "batch":
		return m.write(o)
	case "take":
		return m.take(o)
	case "get", "multiget":
		return m.get(o)
	case "ingest":
		return m.ingest(o)
	case "begin":
		m.begin(o[1], o[2])
	case "commit":
		return m.commit(o)
	case "discard":
		if m.txns[o[1]] == nil {
			return skipped
		}
		m.endTxn(o[1])
	case "snapshot":
		m.snaps[o[1]] = m.targets["db"].freeze()
	case "drop":
		if _, ok := m.snaps[o[1]]; !ok {
			return skipped
		}
		delete(m.snaps, o[1]) // its iterators stay usable
	case "iter":
		it := m.newIter(o[2], o[3], o[4], o.keysOnly())
		if it == nil {
			return skipped
		}
		m.iters[o[1]] = it
	case "first", "last", "seekge", "seeklt", "next", "prev":
		return m.move(o)
	case "close":
		if m.iters[o[1]] == nil {
			return skipped
		}
		delete(m.iters, o[1])
	case "scan":
		return m.scan(o)
	case "checkpoint":
		m.closeIters(o[1])
		m.targets[o[1]] = &contents{pairs: m.targets["db"].freeze(), shared: true,
			readOnly: o[2] == "readonly"}
		return listing(m.targets[o[1]].pairs)
	case "leave":
		if m.targets[o[1]] == nil {
			return skipped
		}
		m.closeIters(o[1])
		delete(m.targets, o[1])
	case "reopen", "readonly":
		m.closeIters("db")
		clear(m.txns)
		clear(m.snaps)
		return listing(m.targets["db"].pairs)
	case "crash":
		clear(m.iters)
		clear(m.txns)
		clear(m.snaps)
		text := listing(m.targets["db"].pairs)
		for _, c := range copies {
			if m.targets[c] != nil {
				text += "; " + listing(m.targets[c].pairs)
			}
		}
		return text
	}
	return "ok"
}

func (m *model) get(o op) string {
	pairs, ok := m.view(o[1])
	t := m.txns[o[1]]
	if !ok || t != nil && o[0] == "multiget" {
		return skipped
	}
	var values []string
	for _, text := range o[2:] {
		key, value := string(keyOf(text)), "not found"
		if t != nil {
			t.lookUp(key)
		}
		if i, ok := search(pairs, key); ok {
			value = pairs[i].value
		}
		values = append(values, value)
	}
	return strings.Join(values, ", ")
}

// newIter returns nil if the handle is not open.
func (m *model) newIter(of, lo, hi string, keysOnly bool) *modelIter {
	pairs, ok := m.view(of)
	if !ok {
		return nil
	}
	if pairs = within(pairs, lo, hi); keysOnly {
		pairs = slices.Clone(pairs)
		for i := range pairs {
			pairs[i].value = digest(nil)
		}
	}
	return &modelIter{pairs: pairs, of: ownerOf(of), txn: m.txns[of], bounds: spanOf(lo, hi)}
}

func (m *model) scan(o op) string {
	it := m.newIter(o[1], o[2], o[3], o.keysOnly())
	if it == nil {
		return skipped
	}
	it.observe("", true)
	pairs := it.pairs
	if o[4] == "reverse" {
		pairs = slices.Clone(pairs)
		slices.Reverse(pairs)
	}
	return listing(pairs)
}

// ownerOf returns the database that an iterator over a target or snapshot belongs to.
func ownerOf(name string) string {
	if slices.Contains(copies, name) {
		return name
	}
	return "db"
}

func (m *model) closeIters(of string) {
	for i, it := range m.iters {
		if it.of == of {
			delete(m.iters, i)
		}
	}
}

// view returns what a target, snapshot or transaction holds.
func (m *model) view(name string) ([]pair, bool) {
	if t := m.txns[name]; t != nil {
		return t.view(m.targets["db"]), true
	}
	if c := m.targets[name]; c != nil {
		return c.freeze(), true
	}
	pairs, ok := m.snaps[name]
	return pairs, ok
}

func (m *model) write(o op) string {
	if t := m.txns[o[1]]; t != nil {
		return t.write(writesOf(o))
	}
	c := m.targets[o[1]]
	if c == nil {
		return skipped
	}
	writes := writesOf(o)
	for _, w := range writes {
		if refusal := w.refusal(); refusal != "" {
			return refusal
		}
	}
	if c.readOnly {
		return "read only"
	}
	c.apply(writes)
	return "ok"
}

func (m *model) take(o op) string {
	c := m.targets[o[1]]
	if c == nil {
		return skipped
	}
	if c.readOnly {
		return "read only"
	}
	n, _ := strconv.Atoi(o[2])
	from, to := 0, min(n, len(c.pairs))
	if o[3] == "last" {
		from, to = len(c.pairs)-to, len(c.pairs)
	}
	for _, p := range c.pairs[from:to] {
		c.changes = append(c.changes, change{span: keySpan(p.key)})
	}
	c.own()
	c.pairs = slices.Delete(c.pairs, from, to)
	return "ok"
}

// write is one write of a put, a delete or a batch.
type write struct {
	verb       string
	key, value string // in list syntax; the bounds for a deleterange
}

// refusal returns the result of an invalid write, or "".
func (w write) refusal() string {
	if w.verb == "deleterange" {
		if reversed(w.key, w.value) {
			return "range refused"
		}
		return ""
	}
	if v, _ := parseValue(w.value); v.size > lsm.MaxValueBytes {
		return fmt.Sprintf("value of %d bytes refused", v.size)
	}
	if key := keyOf(w.key); len(key) == 0 || len(key) > lsm.MaxKeyBytes {
		return fmt.Sprintf("key of %d bytes refused", len(key))
	}
	return ""
}

// span returns the keys that w writes.
func (w write) span() span {
	if w.verb == "deleterange" {
		return spanOf(w.key, w.value)
	}
	return keySpan(string(keyOf(w.key)))
}

// words returns the write in the syntax of a batch.
func (w write) words() []string { return []string{w.verb, w.key, w.value}[:1+len(inBatch[w.verb])] }

// reversed reports whether a range ends before it begins.
func reversed(lo, hi string) bool { return hi != "-" && bytes.Compare(boundOf(lo), boundOf(hi)) > 0 }

func writesOf(o op) []write {
	switch o[0] {
	case "put", "deleterange":
		return []write{{o[0], o[2], o[3]}}
	case "delete":
		return []write{{verb: o[0], key: o[2]}}
	}
	var writes []write
	for rest := o[3:]; len(rest) > 0; {
		w := write{verb: rest[0]} // the word "overlay" becomes a write without operands
		if len(inBatch[w.verb]) > 0 {
			w.key = rest[1]
		}
		if len(inBatch[w.verb]) == 2 {
			w.value = rest[2]
		}
		writes = append(writes, w)
		rest = rest[1+len(inBatch[w.verb]):]
	}
	return writes
}

func (m *model) move(o op) string {
	it := m.iters[o[1]]
	if it == nil {
		return skipped
	}
	n, from := 1, ""
	switch o[0] {
	case "first":
		it.at, it.on = 0, true
	case "last":
		it.at, it.on = len(it.pairs)-1, true
	case "seekge":
		from = string(keyOf(o[2]))
		it.at, _ = search(it.pairs, from)
		it.on = true
	case "seeklt":
		from = string(keyOf(o[2]))
		it.at, _ = search(it.pairs, from)
		it.at--
		it.on = true
	default:
		n, _ = strconv.Atoi(o[2])
	}
	var b strings.Builder
	for range n {
		if it.on && o[0] == "next" {
			from = it.pairs[it.at].key
			it.at++
		}
		if it.on && o[0] == "prev" {
			from = it.pairs[it.at].key
			it.at--
		}
		if it.on {
			it.on = it.at >= 0 && it.at < len(it.pairs)
			it.observe(from, o[0] == "first" || o[0] == "seekge" || o[0] == "next")
		}
		if !it.on {
			b.WriteString(" end")
			break
		}
		p := it.pairs[it.at]
		b.WriteString(" " + shortKey(p.key) + "=" + p.value)
	}
	return "on" + b.String()
}
