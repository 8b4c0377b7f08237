package lsm

import (
	"bytes"

	"kvd/lsm/internal/datadir"
	"kvd/sstable"
)

// levelIter iterates over the SSTables of a sorted level, opening each one when it reaches it. It
// stops at SSTables outside the bounds of opts.
type levelIter struct {
	tables []*table
	seq    sstable.Seq // SSTables with only newer entries are skipped
	opts   sstable.IterOptions
	at     int // index of the current SSTable
	it     sstable.TableIter
	open   bool // the it field is open on tables[at]
	err    error
}

var _ sstable.Iterator = (*levelIter)(nil)

func (l *levelIter) init(tables []*table, seq sstable.Seq, o sstable.IterOptions) {
	l.tables, l.seq, l.opts = tables, seq, o
	l.open, l.err = false, nil
}

// enter opens table i and reports whether there is one within the bounds.
func (l *levelIter) enter(i int) bool {
	if i < 0 || i >= len(l.tables) || l.err != nil ||
		!l.tables[i].within(l.opts.Lower, l.opts.Upper) {
		return false
	}
	if !l.open || l.at != i {
		l.leave()
		r, err := l.tables[i].acquireReader()
		if err != nil {
			l.err = err
			return false
		}
		l.it.Init(r, l.opts)
		l.at, l.open = i, true
	}
	return l.err == nil
}

// visible reports whether the current table can have an entry up to seq.
func (l *levelIter) visible() bool { return l.tables[l.at].meta.MinSeq <= l.seq }

func (l *levelIter) leave() {
	if !l.open {
		return
	}
	l.open = false
	if err := l.it.Close(); err != nil && l.err == nil {
		l.err = datadir.WithFile(err, l.tables[l.at].name)
	}
	l.tables[l.at].releaseReader()
}

// landed returns ok, the result of a move in the current SSTable, and records the error if it
// failed.
func (l *levelIter) landed(ok bool) bool {
	if !ok {
		if err := l.it.Err(); err != nil && l.err == nil {
			l.err = datadir.WithFile(err, l.tables[l.at].name)
		}
	}
	return ok
}

// forward goes to the first entry of the next table that has one.
func (l *levelIter) forward(ok bool) bool {
	for !ok && l.enter(l.at+1) {
		ok = l.visible() && l.landed(l.it.First())
	}
	return ok
}

// backward goes to the last entry of the nearest table before that has one.
func (l *levelIter) backward(ok bool) bool {
	for !ok && l.enter(l.at-1) {
		ok = l.visible() && l.landed(l.it.Last())
	}
	return ok
}

func (l *levelIter) First() bool {
	return l.enter(0) && l.forward(l.visible() && l.landed(l.it.First()))
}

func (l *levelIter) Last() bool {
	return l.enter(len(l.tables)-1) && l.backward(l.visible() && l.landed(l.it.Last()))
}

func (l *levelIter) SeekGE(user []byte) bool {
	return l.enter(find(l.tables, user)) && l.forward(l.visible() && l.landed(l.it.SeekGE(user)))
}

func (l *levelIter) SeekLT(user []byte) bool {
	i := find(l.tables, user)
	if i == len(l.tables) || bytes.Compare(l.tables[i].meta.Smallest.User, user) >= 0 {
		i--
	}
	return l.enter(i) && l.backward(l.visible() && l.landed(l.it.SeekLT(user)))
}

func (l *levelIter) Next() bool { return l.open && l.forward(l.landed(l.it.Next())) }
func (l *levelIter) Prev() bool { return l.open && l.backward(l.landed(l.it.Prev())) }

func (l *levelIter) Key() sstable.Key { return l.it.Key() }
func (l *levelIter) Value() []byte    { return l.it.Value() }
func (l *levelIter) Err() error       { return l.err }

func (l *levelIter) Close() error {
	l.leave()
	return l.err
}

// within reports whether the key range of t overlaps [lower, upper). An empty bound is unbounded.
func (t *table) within(lower, upper []byte) bool {
	return (len(lower) == 0 || bytes.Compare(t.meta.Largest.User, lower) >= 0) &&
		(len(upper) == 0 || bytes.Compare(t.meta.Smallest.User, upper) < 0)
}

// namedIter iterates over one SSTable and adds the file name to its errors.
type namedIter struct {
	sstable.TableIter
	name string
	of   *table // remote SSTable whose reader Close releases, or nil
}

// Close closes the iterator and releases the reader of a remote SSTable.
func (it *namedIter) Close() error {
	err := it.TableIter.Close()
	if it.of != nil {
		it.of.releaseReader()
		it.of = nil
	}
	return err
}

func (it *namedIter) Err() error { return datadir.WithFile(it.TableIter.Err(), it.name) }
