package txn

import "kvd/sstable"

// Tracker wraps the merged input of a transaction's iterator. It adds the key ranges that the user
// of that iterator observes to a read set: one range for each seek and the steps that follow it. A
// range is added by the next seek or by Close. Only a seek may change the direction.
//
// Moving backward, a database iterator reads one entry ahead to find the newest version of a key. A
// key therefore counts as observed when Prev leaves it, not when Prev arrives at it.
type Tracker struct {
	sstable.Iterator
	reads  *ReadSet
	bounds Range

	seen    Range // since the last seek
	hasSeen bool
	err     error
}

// NewTracker returns a Tracker that wraps the given iterator and adds its ranges to reads. The
// iterator must stay within bounds.
func NewTracker(it sstable.Iterator, reads *ReadSet, bounds Range) *Tracker {
	return &Tracker{Iterator: it, reads: reads, bounds: bounds}
}

// flush adds the current range, if there is one, to the read set.
func (t *Tracker) flush() {
	if t.hasSeen {
		t.reads.addRange(t.seen.Lower, t.seen.Upper)
	}
	t.hasSeen = false
}

// restart begins a new range for a seek to key. end points to the bound of t.seen that the seek
// fixes: the lower one for a forward seek, and the upper one for a backward seek. restart returns
// false if the read set is full.
func (t *Tracker) restart(end *[]byte, key []byte) bool {
	t.flush()
	if len(key) > MaxReadBytes-2*entryBytes-t.reads.size {
		t.err = errTooManyReads
	}
	if t.err == nil {
		*end = append((*end)[:0], key...)
	}
	return t.err == nil
}

// forward extends the range after a forward move, whose result is ok. The range then includes the
// current key or, if there is none, reaches the iterator's upper bound. It returns ok.
func (t *Tracker) forward(ok bool) bool {
	t.hasSeen = true
	if ok {
		t.seen.Upper = append(append(t.seen.Upper[:0], t.Key().User...), 0)
	} else {
		t.seen.Upper = append(t.seen.Upper[:0], t.bounds.Upper...)
	}
	return ok
}

// backward extends the range to the iterator's lower bound if a backward move, whose result is ok,
// has found no key. It returns ok.
func (t *Tracker) backward(ok bool) bool {
	if !ok {
		t.hasSeen = true
		t.seen.Lower = append(t.seen.Lower[:0], t.bounds.Lower...)
	}
	return ok
}

// First moves to the first entry.
func (t *Tracker) First() bool {
	return t.restart(&t.seen.Lower, t.bounds.Lower) && t.forward(t.Iterator.First())
}

// SeekGE moves to the first entry at or after key.
func (t *Tracker) SeekGE(key []byte) bool {
	return t.restart(&t.seen.Lower, key) && t.forward(t.Iterator.SeekGE(key))
}

// Next moves to the next entry.
func (t *Tracker) Next() bool { return t.forward(t.Iterator.Next()) }

// Last moves to the last entry.
func (t *Tracker) Last() bool {
	return t.restart(&t.seen.Upper, t.bounds.Upper) && t.backward(t.Iterator.Last())
}

// SeekLT moves to the last entry before key.
func (t *Tracker) SeekLT(key []byte) bool {
	return t.restart(&t.seen.Upper, key) && t.backward(t.Iterator.SeekLT(key))
}

// Prev moves to the previous entry.
func (t *Tracker) Prev() bool {
	t.seen.Lower = append(t.seen.Lower[:0], t.Key().User...)
	t.hasSeen = true
	return t.backward(t.Iterator.Prev())
}

// Err returns ErrTooLarge if a seek was refused, and otherwise the error of the iterator.
func (t *Tracker) Err() error {
	if t.err != nil {
		return t.err
	}
	return t.Iterator.Err()
}

// Close adds the last range to the read set and closes the iterator.
func (t *Tracker) Close() error {
	t.flush()
	return t.Iterator.Close()
}
