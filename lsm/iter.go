package lsm

import (
	"bytes"
	"iter"

	"kvd/lsm/kv"
)

// IterOptions restricts the keys that an iterator returns.
type IterOptions struct {
	// Lower is the inclusive lower bound and Upper is the exclusive upper bound. A nil or empty
	// bound is unbounded. The iterator copies both.
	Lower, Upper []byte

	// Prefix further restricts the iterator to keys that start with these bytes.
	Prefix []byte
}

// Iter iterates over a point-in-time view of the database in key order, forward or backward.
//
// The positioning methods report whether the iterator is at a key-value pair. When one returns
// false, [Iter.Err] distinguishes the end of the range from an error. After reaching either end,
// Next and Prev return false until First, Last or a seek repositions the iterator.
//
// Call Key and Value only when the iterator is at a pair. The returned slices point into the
// database's memory. They must not be modified, and are valid until the iterator moves or is
// closed.
//
// An Iter pins the files and memtables that existed when it was created, so always close it.
// Closing it twice is safe. An Iter is not safe for concurrent use.
type Iter struct {
	c   *cursor // nil once closed
	err error   // after Close
}

// NewIter returns an iterator over the current state of the database. Errors are reported by
// [Iter.Err].
func (db *DB) NewIter(o IterOptions) *Iter { return db.newIter(o, nil) }

func (db *DB) newIter(o IterOptions, snap *Snapshot) *Iter {
	s, seq := db.acquireView()
	if s == nil {
		return &Iter{err: ErrClosed}
	}
	c, ok := db.cursors.Get().(*cursor)
	if !ok {
		c = new(cursor)
	}
	c.db, c.state, c.place, c.err = db, s, placeNone, nil
	c.seq = seq
	if snap != nil {
		c.seq = snap.seq
	}
	c.ranges = nil
	if len(s.ranges) > 0 {
		c.ranges = s.ranges.ViewAt(c.seq)
	}
	c.reported = 0
	c.spans = db.spans.set.Load() // after the sequence number; see package spans
	c.lower = append(c.lower[:0], o.Lower...)
	c.upper = append(c.upper[:0], o.Upper...)
	c.keepTo(o.Prefix)
	c.open()
	return &Iter{c: c}
}

// keepTo narrows the bounds to the keys that begin with prefix.
func (c *cursor) keepTo(prefix []byte) {
	if bytes.Compare(prefix, c.lower) > 0 {
		c.lower = append(c.lower[:0], prefix...)
	}
	if len(c.upper) > 0 &&
		(bytes.Compare(c.upper, prefix) <= 0 || bytes.HasPrefix(c.upper, prefix)) {
		return // upper is already before or within the prefix's range
	}
	if end := kv.AppendPrefixEnd(c.upper[:0], prefix); len(end) > 0 {
		c.upper = end
	}
}

// First moves to the first pair.
func (it *Iter) First() bool { return it.c != nil && it.c.first() }

// Last moves to the last pair.
func (it *Iter) Last() bool { return it.c != nil && it.c.last() }

// SeekGE moves to the first pair whose key is greater than or equal to key.
func (it *Iter) SeekGE(key []byte) bool { return it.c != nil && it.c.seekGE(key) }

// SeekLT moves to the last pair whose key is less than key.
func (it *Iter) SeekLT(key []byte) bool { return it.c != nil && it.c.seekLT(key) }

// Next moves to the pair after the current one.
func (it *Iter) Next() bool { return it.c != nil && it.c.next() }

// Prev moves to the pair before the current one.
func (it *Iter) Prev() bool { return it.c != nil && it.c.prev() }

// Key returns the key of the current pair, valid until the next move. It must not be changed.
func (it *Iter) Key() []byte { return it.c.key }

// Value returns the value of the current pair, valid until the next move. It must not be changed.
func (it *Iter) Value() []byte {
	if it.c.place == placeBackward {
		return it.c.value
	}
	return it.c.merge.Value()
}

// IsCold reports whether the current pair is in a remote SSTable. It reports true only after First,
// SeekGE or Next. A caller that copies pairs to another database can pass this information on with
// [DB.MarkCold].
//
// It is meant for the kvd server; programs that embed the engine do not need it.
func (it *Iter) IsCold() bool {
	if it.c == nil || it.c.place != placeForward {
		return false
	}
	l, isLevel := it.c.merge.Source().(*levelIter)
	return isLevel && l.tables[l.at].inStore()
}

// Err returns the error that stopped the iteration, or nil if there was none.
func (it *Iter) Err() error {
	if it.c != nil {
		return it.c.err
	}
	return it.err
}

// All returns a sequence of all pairs, starting at the first. The key and value are valid only in
// the loop body and must not be modified. Check [Iter.Err] after the loop.
func (it *Iter) All() iter.Seq2[[]byte, []byte] {
	return func(yield func(key, value []byte) bool) {
		for ok := it.First(); ok && yield(it.Key(), it.Value()); {
			ok = it.Next()
		}
	}
}

// cursorKeepBytes bounds the memory that a pooled cursor holds on to.
const cursorKeepBytes = 64 << 10

// Close releases the iterator's resources and returns the result of [Iter.Err].
func (it *Iter) Close() error {
	c := it.c
	if c == nil {
		return it.err
	}
	it.c = nil
	it.err = c.close()
	return it.err
}

func (c *cursor) close() error {
	err := c.err
	if closeErr := c.merge.Close(); err == nil {
		err = closeErr
	}
	db, s := c.db, c.state
	c.state, c.key, c.spans, c.ranges = nil, nil, nil, nil
	clear(c.runs) // they point into memtables
	clear(c.lists)
	for i := range c.levels {
		c.levels[i].tables = nil
	}
	if cap(c.value) > cursorKeepBytes {
		c.value = nil
	}
	db.releaseState(s)
	db.cursors.Put(c)
	return err
}
