package sstable

import "cmp"

// Every child of a Merge is at an entry, so a merge of n tables of large values (largeBlockBytes or
// more) would hold n such values in memory. Instead, only the child that most recently read one
// keeps it. The values of the others are evicted: those children keep their keys, and read their
// values again when they seek or become the winner, the child with the current entry. The winner
// always has its value, even if the caller skips it, because Value cannot report an error.

// moved records the result of moving c, and may evict the value of another child.
func (m *Merge) moved(c *mergeChild, ok bool) {
	c.done = !ok
	if c.Table != nil {
		m.retainOnly(c.Table)
	}
}

// retainOnly evicts the large value of any other child if t is at a large value.
func (m *Merge) retainOnly(t *TableIter) {
	if len(t.value) < largeBlockBytes {
		return
	}
	if m.largeValueIter != nil && m.largeValueIter != t {
		m.largeValueIter.evictValue()
	}
	m.largeValueIter = t
}

// restoreWinner reads the winner's value again if it was evicted, and returns m.valid.
func (m *Merge) restoreWinner() bool {
	c := &m.children[m.tree[0]]
	t := c.Table
	if !m.valid || t == nil || !t.isEvicted() {
		return m.valid
	}
	stored, plain := m.largeValueIter.evictValue()
	m.largeValueIter = t
	if !t.restoreValue(stored, plain) {
		m.err = cmp.Or(c.Iterator.Err(), t.err) // the child's error may name the file
		m.valid = false
	}
	return m.valid
}

// isEvicted reports whether evictValue has released the current block.
func (it *TableIter) isEvicted() bool { return it.block != nil && it.block.data == nil }

// evictValue releases the current value if it is large and has an uncached block of its own. It
// returns the buffers that have become free. The key remains valid. The iterator can still move,
// because every move either leaves a block with one entry or loads it again.
func (it *TableIter) evictValue() (stored, plain []byte) {
	s := &it.scratch
	if len(it.value) < largeBlockBytes || it.block != &s.block || s.block.entries() > 1 {
		return nil, nil
	}
	it.value = nil
	s.block.data = nil
	plain = s.plain
	s.plain = nil
	if len(s.stored) > it.options.ReadaheadBytes { // otherwise it may hold further blocks
		stored = s.stored
		s.stored = nil
		it.windowFrom = 0
		it.windowTo = 0
	}
	return stored, plain
}

// restoreValue undoes evictValue, and may use the given buffers. It does not count as a move, so
// the previous key stays valid; see TableIter.Key.
func (it *TableIter) restoreValue(stored, plain []byte) bool {
	if it.scratch.stored == nil {
		it.scratch.stored = stored
	}
	it.scratch.plain = plain
	if !it.load(it.blockNumber, false) {
		return false
	}
	_, _, it.value = it.block.entry(0)
	it.valid = true
	return true
}

// releaseLargeBuffers is called when the iterator enters a cached block, which needs no buffers.
func (it *TableIter) releaseLargeBuffers() {
	s := &it.scratch
	// A buffer that is large because of the readahead is kept.
	largest := max(cap(s.stored), cap(s.plain))
	if largest > maxScratchBytes && largest > 2*it.options.ReadaheadBytes {
		s.trim()
		it.windowFrom = 0
		it.windowTo = 0
	}
}
