package lsm

import "bytes"

// Opening an iterator costs more than a seek, so the server reads many short ranges with one. An
// ordinary move would not stop at the end of such a range: it would step over any number of
// tombstones to the next pair, and read its value. These moves take a limit, which must not be
// above the upper bound of the iterator. After they return false, only a seek may follow.

// SeekBefore moves to the first pair in [key, limit).
func (Hooks) SeekBefore(it *Iter, key, limit []byte) bool {
	if !it.mayMove() {
		return false
	}
	c, upper := it.c, it.c.upper
	c.upper = limit
	ok := it.SeekGE(key)
	c.upper = upper
	return ok
}

// NextBefore moves to the next pair, and reports whether there is one before limit.
func (Hooks) NextBefore(it *Iter, limit []byte) bool {
	if !it.mayMove() {
		return false
	}
	c, upper := it.c, it.c.upper
	c.upper = limit
	ok := it.Next()
	c.upper = upper
	// A run of pairs is decoded up to the bound with which its SSTable was opened.
	return ok && bytes.Compare(it.Key(), limit) < 0
}
