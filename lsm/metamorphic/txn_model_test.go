package metamorphic

import (
	"slices"
)

// span is the keys in [lo, hi). An empty bound is unbounded.
type span struct{ lo, hi string }

func spanOf(lo, hi string) span { return span{string(boundOf(lo)), string(boundOf(hi))} }

func keySpan(key string) span { return span{key, key + "\x00"} }

func (s span) empty() bool { return s.hi != "" && s.hi <= max(s.lo, "\x00") } // no key is empty

func (s span) intersect(t span) span {
	if s.hi == "" || t.hi != "" && t.hi < s.hi {
		s.hi = t.hi
	}
	return span{max(s.lo, t.lo), s.hi}
}

// holdsAny reports whether s contains the key of a pair.
func (s span) holdsAny(pairs []pair) bool {
	i, _ := search(pairs, s.lo)
	return i < len(pairs) && (s.hi == "" || pairs[i].key < s.hi)
}

// change records the keys that a write affected.
type change struct {
	span
	isRange bool
}

// modelTxn is a transaction or an indexed batch of the model.
type modelTxn struct {
	kind     string // an operand of begin
	snapshot []pair
	since    int // number of changes of the database before the snapshot
	writes   []write
	reads    []span
	retried  bool
}

// readOnlyTxn reports whether a kind of transaction rejects writes.
func readOnlyTxn(kind string) bool { return kind == "readonly" || kind == "view" }

func (m *model) begin(name, kind string) {
	m.endTxn(name)
	db := m.targets["db"]
	m.txns[name] = &modelTxn{kind: kind, snapshot: db.freeze(), since: len(db.changes)}
}

// endTxn removes a transaction and its iterators. It reports whether there were any iterators.
func (m *model) endTxn(name string) (hadIters bool) {
	if t := m.txns[name]; t != nil && t.kind != "indexed" {
		for slot, it := range m.iters {
			if it.txn == t {
				delete(m.iters, slot)
				hadIters = true
			}
		}
	}
	delete(m.txns, name)
	return hadIters
}

// view returns the pairs that t reads, given the current contents of the database.
func (t *modelTxn) view(db *contents) []pair {
	c := contents{pairs: t.snapshot, shared: true}
	if t.kind == "indexed" {
		c.pairs = db.freeze()
	}
	c.apply(t.writes)
	return c.pairs
}

// write adds writes up to the first invalid one.
func (t *modelTxn) write(writes []write) string {
	for _, w := range writes {
		if readOnlyTxn(t.kind) {
			return "read only"
		}
		if refusal := w.refusal(); refusal != "" {
			return refusal
		}
		if !w.span().empty() {
			t.writes = append(t.writes, w)
		}
	}
	return "ok"
}

// lookUp adds key to the read set, unless the transaction's own writes decide its value.
func (t *modelTxn) lookUp(key string) {
	s := keySpan(key)
	if !slices.ContainsFunc(t.writes, func(w write) bool { return !w.span().intersect(s).empty() }) {
		t.reads = append(t.reads, s)
	}
}

// observe adds to the read set the range that an iterator has passed in moving from a key to its current position. An
// empty key is a bound of the iterator.
func (it *modelIter) observe(from string, forward bool) {
	if it.txn == nil {
		return
	}
	s := span{hi: from}
	switch {
	case forward && it.on:
		s = span{from, keySpan(it.pairs[it.at].key).hi}
	case forward:
		s = span{lo: from}
	case it.on && it.at > 0: // moving backward, the smallest key already counts as the end
		s.lo = it.pairs[it.at].key
	}
	it.txn.reads = append(it.txn.reads, s.intersect(it.bounds))
}

// conflicts reports whether a commit after changes must fail, and whether it may. The two differ for a range deletion
// that deletes nothing that t has read, because the database may or may not have dropped its tombstone.
func (t *modelTxn) conflicts(changes []change) (must, may bool) {
	if len(t.writes) == 0 {
		return false, false
	}
	for _, c := range changes[t.since:] {
		for _, r := range t.reads {
			if both := c.intersect(r); !both.empty() {
				must, may = must || !c.isRange || both.holdsAny(t.snapshot), true
			}
		}
	}
	return must, may
}

func (m *model) commit(o op) string {
	t, db := m.txns[o[1]], m.targets["db"]
	if t == nil {
		return skipped
	}
	if t.kind == "indexed" {
		db.apply(t.writes)
		t.writes = nil
		return "ok"
	}
	if m.endTxn(o[1]) && o[2] == "leak" {
		return "iterator open"
	}
	must, may := t.conflicts(db.changes)
	switch {
	case must && t.kind == "update" && !t.retried:
		m.begin(o[1], t.kind)
		m.txns[o[1]].retried = true
		return "retried"
	case must:
		return "conflict"
	case may:
		m.trace.mayConflict[len(m.trace.history)] = t.writes
	}
	db.apply(t.writes)
	return "ok"
}
