package overlay

import (
	"bytes"

	"kvd/sstable"
)

// Base iterates over the pairs of the database. lsm.Iter implements it.
type Base interface {
	First() bool
	Last() bool
	SeekGE(key []byte) bool
	SeekLT(key []byte) bool
	Next() bool
	Prev() bool
	Key() []byte
	Value() []byte
	Err() error
	Close() error
}

// Iter is an sstable.Iterator over the pairs that the database would contain after the batch. Each
// key appears once, as a put with sequence number 0. A key stays valid for one more move, as
// sstable.Merge promises its callers. Only a seek may change the direction.
type Iter struct {
	index        index
	base         Base
	lower, upper []byte // an empty bound is unbounded

	backward bool
	inBase   bool  // base is on its nearest pair that has not been passed
	point    *node // nearest point of the batch that has not been passed, or nil
	isPoint  bool  // the current pair is point rather than the pair of base

	key, spare []byte // copies of the current and the previous key
}

var _ sstable.Iterator = (*Iter)(nil)

// NewIter returns an iterator over the current contents of b, merged with base. base must have the
// same bounds, and is closed with the iterator.
func (b *Batch) NewIter(base Base, lower, upper []byte) *Iter {
	it := &Iter{index: *b.indexed(), base: base, lower: lower, upper: upper}
	if b.writes.Len() > 0 {
		b.index.generation++
	}
	return it
}

// First moves to the first pair.
func (it *Iter) First() bool { return it.SeekGE(nil) }

// Last moves to the last pair.
func (it *Iter) Last() bool {
	it.backward, it.inBase = true, it.base.Last()
	it.point = it.index.before(it.index.points, it.upper, false)
	return it.settle()
}

// SeekGE moves to the first pair at or after key.
func (it *Iter) SeekGE(key []byte) bool {
	if bytes.Compare(key, it.lower) < 0 {
		key = it.lower
	}
	if it.backward = false; len(key) == 0 {
		it.inBase = it.base.First()
	} else {
		it.inBase = it.base.SeekGE(key)
	}
	it.point = it.index.after(it.index.points, key, true)
	return it.settle()
}

// SeekLT moves to the last pair before key.
func (it *Iter) SeekLT(key []byte) bool {
	if len(it.upper) > 0 && bytes.Compare(key, it.upper) > 0 {
		key = it.upper
	}
	it.backward, it.inBase, it.point = true, it.base.SeekLT(key), nil
	if len(key) > 0 {
		it.point = it.index.before(it.index.points, key, false)
	}
	return it.settle()
}

// Next moves to the next pair. It must follow First, SeekGE or Next.
func (it *Iter) Next() bool { return it.advance() }

// Prev moves to the previous pair. It must follow Last, SeekLT or Prev.
func (it *Iter) Prev() bool { return it.advance() }

func (it *Iter) advance() bool {
	if it.isPoint {
		it.passPoint()
	} else {
		it.passBase()
	}
	return it.settle()
}

func (it *Iter) passBase() {
	if it.backward {
		it.inBase = it.base.Prev()
	} else {
		it.inBase = it.base.Next()
	}
}

// passPoint passes the point, and the pair of base that it overwrites or deletes.
func (it *Iter) passPoint() {
	x := &it.index
	key := x.bytes(it.point.key)
	if it.inBase && bytes.Equal(it.base.Key(), key) {
		it.passBase()
	}
	if it.backward {
		it.point = x.before(x.points, key, false)
	} else {
		it.point = x.after(x.points, key, false)
	}
}

// passRanges seeks base past the ranges that the batch deletes.
func (it *Iter) passRanges() {
	for x := &it.index; it.inBase && x.ranges != nil; {
		switch r := x.rangeOver(it.base.Key()); {
		case r == nil:
			return
		case it.backward:
			it.inBase = it.base.SeekLT(x.bytes(r.key))
		default:
			it.inBase = r.value.size > 0 && it.base.SeekGE(x.bytes(r.value))
		}
	}
}

// settle makes the nearer of the two candidates the current pair, passing deleted keys.
func (it *Iter) settle() bool {
	for {
		if it.passRanges(); !it.inBase && it.base.Err() != nil {
			return false
		}
		var key []byte
		if it.point != nil {
			key = it.index.bytes(it.point.key)
		}
		if it.isPoint = it.point != nil && it.comesFirst(key); !it.isPoint {
			if !it.inBase {
				return false
			}
			key = it.base.Key()
		} else if it.point.deleted {
			it.passPoint()
			continue
		}
		it.key, it.spare = append(it.spare[:0], key...), it.key
		return true
	}
}

// comesFirst reports whether the key of a point is within the bounds and not beyond that of base.
func (it *Iter) comesFirst(key []byte) bool {
	switch {
	case it.inBase && it.backward:
		return bytes.Compare(key, it.base.Key()) >= 0
	case it.inBase:
		return bytes.Compare(key, it.base.Key()) <= 0
	case it.backward:
		return bytes.Compare(key, it.lower) >= 0
	}
	return len(it.upper) == 0 || bytes.Compare(key, it.upper) < 0
}

// Key returns the current key.
func (it *Iter) Key() sstable.Key { return sstable.MakeKey(it.key, 0, sstable.KindPut) }

// Value returns the current value.
func (it *Iter) Value() []byte {
	if it.isPoint {
		return it.index.bytes(it.point.value)
	}
	return it.base.Value()
}

// Err returns the error of the base iterator.
func (it *Iter) Err() error { return it.base.Err() }

// Close closes the base iterator.
func (it *Iter) Close() error { return it.base.Close() }
