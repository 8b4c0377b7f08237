package overlay

import (
	"bytes"

	"kvd/lsm/internal/rangedel"
	"kvd/lsm/internal/spans"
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
//
// It merges two candidates: the next pair of base, and the next point, which is a put or delete of
// one key in the batch. A point takes precedence over a pair of base with the same key.
type Iter struct {
	index        index
	base         Base
	lower, upper []byte // an empty bound is unbounded

	backward bool
	hasBase  bool  // base is on its nearest pair that has not been passed
	point    *node // nearest point of the batch that has not been passed, or nil
	isPoint  bool  // the current pair is point rather than the pair of base

	key, spare []byte // copies of the current and the previous key

	gaps    *Gaps       // key ranges that are known to have no pair, and can be skipped
	version sstable.Seq // of gaps, when the iterator was created
}

var _ sstable.Iterator = (*Iter)(nil)

// NewIter returns an iterator over the current contents of b, merged with base. base must have the
// same bounds, and is closed with the iterator.
func (b *Batch) NewIter(base Base, lower, upper []byte) *Iter {
	it := &Iter{index: *b.indexed(), base: base, lower: lower, upper: upper}
	if b.writes.Len() > 0 {
		// The index is copy-on-write. A new generation keeps later writes to the batch from
		// changing the nodes that the iterator uses; see tree.go.
		b.index.generation++
		it.gaps = &b.gaps
		it.version = b.gaps.version
	}
	return it
}

// First moves to the first pair.
func (it *Iter) First() bool { return it.SeekGE(nil) }

// Last moves to the last pair.
func (it *Iter) Last() bool {
	it.backward = true
	it.hasBase = it.base.Last()
	it.point = it.index.before(it.index.points, it.upper, false)
	return it.settle()
}

// SeekGE moves to the first pair at or after key.
func (it *Iter) SeekGE(key []byte) bool {
	if bytes.Compare(key, it.lower) < 0 {
		key = it.lower
	}
	it.seekGE(key)
	return it.settle()
}

// seekGE positions both candidates. The last argument of index.after and index.before says whether
// a point at the key itself qualifies.
func (it *Iter) seekGE(key []byte) {
	it.backward = false
	it.hasBase = it.base.SeekGE(key)
	it.point = it.index.after(it.index.points, key, true)
}

// SeekLT moves to the last pair before key.
func (it *Iter) SeekLT(key []byte) bool {
	if len(it.upper) > 0 && bytes.Compare(key, it.upper) > 0 {
		key = it.upper
	}
	it.seekLT(key)
	return it.settle()
}

func (it *Iter) seekLT(key []byte) {
	it.backward = true
	it.hasBase = it.base.SeekLT(key)
	it.point = nil
	if len(key) > 0 {
		it.point = it.index.before(it.index.points, key, false)
	}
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
		it.hasBase = it.base.Prev()
	} else {
		it.hasBase = it.base.Next()
	}
}

// passPoint passes the point, and the pair of base that it overwrites or deletes.
func (it *Iter) passPoint() {
	x := &it.index
	key := x.bytes(it.point.key)
	if it.hasBase && bytes.Equal(it.base.Key(), key) {
		it.passBase()
	}
	if it.backward {
		it.point = x.before(x.points, key, false)
	} else {
		it.point = x.after(x.points, key, false)
	}
}

// passRange seeks base past a range that the batch deletes. The key of r is the start of the range,
// and its value is the end, or empty if the range is unbounded.
func (it *Iter) passRange(r *node) {
	if it.backward {
		it.hasBase = it.base.SeekLT(it.index.bytes(r.key))
	} else {
		it.hasBase = r.value.size > 0 && it.base.SeekGE(it.index.bytes(r.value))
	}
}

// passGap seeks base and point past a gap, a range that is known to have no pair; see [Gaps].
func (it *Iter) passGap(g *spans.Span) {
	switch {
	case it.backward:
		it.seekLT(g.Lower)
	case g.Upper != nil:
		it.seekGE(g.Upper)
	default: // the gap has no upper bound, so both candidates are exhausted
		it.hasBase = false
		it.point = nil
	}
}

// settle makes the nearer of the two candidates the current pair, and reports whether there is one.
// It passes deleted keys, and records a gap if there were many.
func (it *Iter) settle() bool {
	for steps := 0; it.hasBase || it.base.Err() == nil; steps++ {
		key, deletion := it.nearest()
		if deletion == nil {
			if steps >= minGapSteps {
				it.recordGap(it.spare, key, steps)
			}
			it.spare = append(it.spare[:0], key...)
			it.key, it.spare = it.spare, it.key
			return key != nil
		}

		if steps == 0 { // remember where the gap begins
			it.spare = append(it.spare[:0], key...)
		}

		switch g := it.gaps.Load().Over(key, it.version); {
		case g != nil:
			it.passGap(g)
		case it.isPoint:
			it.passPoint()
		default:
			it.passRange(deletion)
		}
	}

	return false
}

// nearest sets isPoint, and returns the key of the nearer candidate and the point or range that
// deletes it, if any. The key is nil if there is no candidate.
func (it *Iter) nearest() (key []byte, deletion *node) {
	x := &it.index
	it.isPoint = it.point != nil && it.comesFirst(x.bytes(it.point.key))
	switch {
	case it.isPoint && it.point.deleted:
		return x.bytes(it.point.key), it.point
	case it.isPoint:
		return x.bytes(it.point.key), nil
	case it.hasBase:
		return it.base.Key(), x.rangeOver(it.base.Key())
	}
	return nil, nil
}

// recordGap records that there is no pair from the key first up to, but not including, the key
// found. If found is nil, the gap reaches the iterator's bound.
func (it *Iter) recordGap(first, found []byte, steps int) {
	lower, upper := first, found
	switch {
	case it.backward && found == nil:
		lower, upper = append([]byte{}, it.lower...), successor(first)
	case it.backward:
		lower, upper = successor(found), successor(first)
	case found == nil:
		upper = rangedel.NilIfEmpty(it.upper)
	}
	if !it.gaps.record(lower, upper, it.version, steps) {
		// The batch has changed since the iterator was created, so the iterator's gaps are no
		// longer valid for others. It drops this gap, and records later ones in a new, private set.
		it.gaps = &Gaps{version: it.version}
	}
}

// successor returns the smallest key after key.
func successor(key []byte) []byte { return append(bytes.Clone(key), 0) }

// comesFirst reports whether the key of a point is within the bounds and not beyond that of base.
func (it *Iter) comesFirst(key []byte) bool {
	switch {
	case it.hasBase && it.backward:
		return bytes.Compare(key, it.base.Key()) >= 0
	case it.hasBase:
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
