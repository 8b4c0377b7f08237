package compaction

import (
	"errors"

	"kvd/sstable"
)

var errForward = errors.New("compaction inputs support only forward iteration")

// TableInput is an optional interface of the iterators that Env.Open returns. It exposes the
// underlying TableIter, so that the merge can call it directly and limit the memory that large
// values take; see [sstable.MergeInput].
type TableInput interface {
	Table() *sstable.TableIter
}

// levelIter iterates over a sorted run, opening each table when it is reached. It supports only
// forward iteration: First or SeekGE, then Next. Close is idempotent.
type levelIter struct {
	open   func(*sstable.Meta) (sstable.Iterator, error)
	tables []*sstable.Meta
	merge  *sstable.Merge   // the merge that reads this iterator
	input  int              // position among the inputs of merge
	next   int              // index of the next table to open
	it     sstable.Iterator // of the current table, or nil
	err    error
}

func (s *levelIter) First() bool { return s.start(sstable.Iterator.First) }

func (s *levelIter) SeekGE(user []byte) bool {
	return s.start(func(it sstable.Iterator) bool { return it.SeekGE(user) })
}

// start restarts the iteration at the first table. The function begin positions the iterator of a
// table, and reports whether it has found an entry.
func (s *levelIter) start(begin func(sstable.Iterator) bool) bool {
	s.err = errors.Join(s.err, s.closeCurrent())
	if s.err != nil {
		return false
	}
	s.next = 0
	return s.advance(begin)
}

func (s *levelIter) Next() bool {
	if s.it == nil {
		return false
	}
	if s.it.Next() {
		return true
	}
	s.err = s.it.Err()
	if s.err != nil {
		return false
	}
	return s.advance(sstable.Iterator.First)
}

// advance opens the following tables in turn, until the function begin finds an entry in one.
func (s *levelIter) advance(begin func(sstable.Iterator) bool) bool {
	for s.next < len(s.tables) {
		s.err = s.closeCurrent()
		if s.err != nil {
			return false
		}

		it, err := s.open(s.tables[s.next])
		if err != nil {
			s.err = err
			return false
		}

		s.it = it
		if direct, ok := it.(TableInput); ok {
			s.merge.SetTable(s.input, direct.Table())
		}

		s.next++
		if begin(it) {
			return true
		}

		s.err = it.Err()
		if s.err != nil {
			return false
		}
	}

	return false
}

func (s *levelIter) closeCurrent() error {
	if s.it == nil {
		return nil
	}
	it := s.it
	s.it = nil
	s.merge.SetTable(s.input, nil)
	return it.Close()
}

func (s *levelIter) Key() sstable.Key { return s.it.Key() }
func (s *levelIter) Value() []byte    { return s.it.Value() }
func (s *levelIter) Close() error     { return s.closeCurrent() }

func (s *levelIter) Err() error {
	if s.err == nil && s.it != nil { // a merge also reads through the TableIter directly
		return s.it.Err()
	}
	return s.err
}

func (s *levelIter) Last() bool         { return s.unsupported() }
func (s *levelIter) Prev() bool         { return s.unsupported() }
func (s *levelIter) SeekLT([]byte) bool { return s.unsupported() }

func (s *levelIter) unsupported() bool {
	s.err = errForward
	return false
}
