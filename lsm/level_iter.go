package lsm

import (
	"bytes"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/rangedel"
	"kvd/sstable"
)

// levelIter iterates over the SSTables of a sorted level, opening each one when it reaches it. It
// stops at SSTables outside the bounds of opts. If there are range tombstones, it also skips the
// keys that they delete; see the comment above the method newest.
type levelIter struct {
	tables []*table
	seq    sstable.Seq // SSTables with only newer entries are skipped
	opts   sstable.IterOptions
	at     int // index of the current SSTable
	it     sstable.TableIter
	open   bool // the it field is open on tables[at]
	err    error
	ranges rangedel.View // deleted ranges to skip; set after init and cleared by Close
}

var _ sstable.Iterator = (*levelIter)(nil)

func (l *levelIter) init(tables []*table, seq sstable.Seq, o sstable.IterOptions) {
	l.tables = tables
	l.seq = seq
	l.opts = o
	l.open = false
	l.err = nil
}

// reaches reports whether there is a table i within the bounds, and no error has occurred.
func (l *levelIter) reaches(i int) bool {
	return i >= 0 && i < len(l.tables) && l.err == nil &&
		l.tables[i].overlaps(l.opts.Lower, l.opts.Upper)
}

// enter opens table i and reports whether there is one within the bounds.
func (l *levelIter) enter(i int) bool {
	if !l.reaches(i) {
		return false
	}

	l.tables[i].noteRead()
	if !l.open || l.at != i {
		l.leave()
		// The local copy of the keys of a remote SSTable may show that none is within the bounds,
		// which saves a request; see tier_stubs.go.
		if t := l.tables[i]; t.remote != nil && t.stubsExclude(l.opts, &l.it) {
			return false // t encloses the bounds, so no other SSTable of the level is within them
		}

		r, err := l.tables[i].openReader()
		if err != nil {
			l.err = err
			return false
		}

		opts := l.opts
		// The cache of the object store has its own readahead. A size of 1 reads single blocks,
		// whereas 0 would let the iterator choose larger reads.
		if l.tables[i].remote != nil {
			opts.ReadaheadBytes = max(opts.ReadaheadBytes, 1)
		}

		l.it.Init(r, opts)
		l.at = i
		l.open = true
	}

	return l.err == nil
}

// visible reports whether the current table can have an entry up to seq.
func (l *levelIter) visible() bool { return l.tables[l.at].meta.MinSeq <= l.seq }

// leave closes the current SSTable, if one is open.
func (l *levelIter) leave() {
	if !l.open {
		return
	}
	l.open = false
	if err := l.it.Close(); err != nil && l.err == nil {
		l.err = datadir.WithFile(err, l.tables[l.at].name)
	}
}

// checkMove returns ok, the result of a move in the current SSTable, and records the error if it
// failed.
func (l *levelIter) checkMove(ok bool) bool {
	if !ok {
		l.recordError()
	}
	return ok
}

func (l *levelIter) recordError() {
	if err := l.it.Err(); err != nil && l.err == nil {
		l.err = datadir.WithFile(err, l.tables[l.at].name)
	}
}

// forward completes a move whose result in the current SSTable was ok. If that has found no entry,
// it goes to the first entry of the next SSTable that has one.
func (l *levelIter) forward(ok bool) bool {
	if !ok && !l.ranges.Empty() {
		return l.skipForward(l.at+1, nil)
	}
	for !ok && l.enter(l.at+1) {
		ok = l.visible() && l.checkMove(l.it.First())
	}
	return ok
}

// backward is like forward, and goes to the last entry of the nearest earlier SSTable that has one.
func (l *levelIter) backward(ok bool) bool {
	if !ok && !l.ranges.Empty() {
		return l.skipBackward(l.at-1, nil)
	}
	for !ok && l.enter(l.at-1) {
		ok = l.visible() && l.checkMove(l.it.Last())
	}
	return ok
}

func (l *levelIter) First() bool {
	if !l.ranges.Empty() {
		return l.skipForward(0, nil)
	}
	return l.enter(0) && l.forward(l.visible() && l.checkMove(l.it.First()))
}

func (l *levelIter) Last() bool {
	if !l.ranges.Empty() {
		return l.skipBackward(len(l.tables)-1, nil)
	}
	return l.enter(len(l.tables)-1) && l.backward(l.visible() && l.checkMove(l.it.Last()))
}

func (l *levelIter) SeekGE(user []byte) bool {
	if !l.ranges.Empty() {
		return l.skipForward(findTable(l.tables, user), user)
	}
	return l.enter(findTable(l.tables, user)) &&
		l.forward(l.visible() && l.checkMove(l.it.SeekGE(user)))
}

func (l *levelIter) SeekLT(user []byte) bool {
	i := findTable(l.tables, user)
	if i == len(l.tables) || bytes.Compare(l.tables[i].meta.Smallest.User, user) >= 0 {
		i--
	}
	if !l.ranges.Empty() {
		return l.skipBackward(i, user)
	}
	return l.enter(i) && l.backward(l.visible() && l.checkMove(l.it.SeekLT(user)))
}

func (l *levelIter) Next() bool {
	if l.open && l.onHidden() {
		return l.skipForward(l.at, l.it.Key().User)
	}
	return l.open && l.forward(l.checkMove(l.it.Next()))
}

func (l *levelIter) Prev() bool {
	if l.open && l.onHidden() {
		// No key precedes the empty key, which skipBackward would take for the end of all keys.
		return len(l.it.Key().User) > 0 && l.skipBackward(l.at, l.it.Key().User)
	}
	return l.open && l.backward(l.checkMove(l.it.Prev()))
}

func (l *levelIter) Key() sstable.Key { return l.it.Key() }
func (l *levelIter) Value() []byte    { return l.it.Value() }

func (l *levelIter) Err() error {
	if l.open { // a merge also reads through the TableIter directly
		l.recordError()
	}
	return l.err
}

func (l *levelIter) Close() error {
	l.leave()
	l.ranges = rangedel.View{}
	return l.err
}

// The following methods of levelIter skip deleted ranges. A range tombstone hides an SSTable at a
// key if it covers that key and is at least as new as every visible entry of the SSTable. The
// methods move past such keys, and never open an SSTable that is covered entirely. Elsewhere they
// can land on a deleted entry, in the first or last block of a deleted range, so the cursor still
// checks each entry. Like every move, they change the position of the TableIter at most once, which
// keeps the previous key valid.

// newest returns the highest sequence number in table i that the reader can see.
func (l *levelIter) newest(i int) sstable.Seq { return min(l.tables[i].meta.MaxSeq, l.seq) }

// onHidden reports whether a range tombstone hides the current SSTable at the current key.
func (l *levelIter) onHidden() bool {
	return !l.ranges.Empty() && l.ranges.Hides(l.it.Key().User, l.newest(l.at))
}

// skipForward is SeekGE with the skipping of deleted ranges, starting in table i.
func (l *levelIter) skipForward(i int, user []byte) bool {
	if bytes.Compare(user, l.opts.Lower) < 0 {
		user = l.opts.Lower
	}

	for ; l.reaches(i); i++ {
		m := l.tables[i].meta
		from := user
		if bytes.Compare(from, m.Smallest.User) < 0 {
			from = m.Smallest.User
		}
		from, ok := l.ranges.SkipForward(from, m.Largest.User, l.newest(i))
		if !ok || m.MinSeq > l.seq {
			continue // all its remaining entries are deleted or too new
		}
		isBelowUpper := len(l.opts.Upper) == 0 || bytes.Compare(from, l.opts.Upper) < 0
		if isBelowUpper && l.enter(i) && l.checkMove(l.it.SeekGE(from)) {
			return true
		}
	}

	return false
}

// skipBackward is SeekLT with the skipping of deleted ranges, starting in table i. An empty key is
// after all keys.
func (l *levelIter) skipBackward(i int, user []byte) bool {
	if len(user) == 0 {
		user = l.opts.Upper
	}

	for ; l.reaches(i); i-- {
		m := l.tables[i].meta
		upper := user
		if m.MinSeq > l.seq {
			continue
		}

		if len(upper) == 0 || bytes.Compare(m.Largest.User, upper) < 0 {
			upper = m.Largest.User
			if !l.ranges.Hides(upper, l.newest(i)) {
				if l.enter(i) && l.checkMove(l.it.Last()) {
					return true
				}
				continue
			}
		}

		upper, ok := l.ranges.SkipBackward(upper, m.Smallest.User, l.newest(i))
		ok = ok && bytes.Compare(l.opts.Lower, upper) < 0
		if ok && l.enter(i) && l.checkMove(l.it.SeekLT(upper)) {
			return true
		}
	}

	return false
}

// overlaps reports whether the key range of t overlaps [lower, upper). An empty bound is unbounded.
func (t *table) overlaps(lower, upper []byte) bool {
	// t neither ends before lower nor begins at or after upper.
	return (len(lower) == 0 || bytes.Compare(t.meta.Largest.User, lower) >= 0) &&
		(len(upper) == 0 || bytes.Compare(t.meta.Smallest.User, upper) < 0)
}

// namedIter iterates over one SSTable and adds the file name to its errors.
type namedIter struct {
	sstable.TableIter
	name string
}

func (it *namedIter) Err() error { return datadir.WithFile(it.TableIter.Err(), it.name) }

var _ compaction.TableInput = (*namedIter)(nil)

func (it *namedIter) Table() *sstable.TableIter { return &it.TableIter }
