package standalone

import (
	"bytes"
	"errors"
	"time"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Iter returns an iterator over a snapshot of the pairs in [lower, upper). A nil bound means
// unbounded.
func (s *Store) Iter(lower, upper []byte) *PairIter {
	return s.IterAt(lower, upper, time.Now().UnixMilli())
}

// IterAt is like Iter, but judges expiry by now, in Unix milliseconds. With now 0 it also returns
// expired values, and the older siblings that a last-writer-wins bucket hides; see Store.Resolve.
func (s *Store) IterAt(lower, upper []byte, now int64) *PairIter {
	return &PairIter{now: now, s: s, rules: s.rulesInUse(),
		it: s.db.NewIter(lsm.IterOptions{Lower: s.lower(lower), Upper: s.upper(upper)})}
}

// ReverseIter is Iter in descending order.
func (s *Store) ReverseIter(lower, upper []byte) *PairIter {
	it := s.Iter(lower, upper)
	it.isReverse = true
	return it
}

// Last returns the greatest key, or nil if there is none. A key whose value has expired counts
// until it is purged.
func (s *Store) Last() (key []byte, err error) {
	it := s.IterAt(nil, nil, 0)
	for ok := it.it.Last(); ok && key == nil; ok = it.it.Prev() {
		if it.hasValue() {
			key = bytes.Clone(it.Key())
		}
	}
	return key, it.Close()
}

// PairIter visits pairs in one direction. Key and Value are valid until the next call to Next.
type PairIter struct {
	it        *lsm.Iter
	s         *Store
	rules     *ring.Rules // those at the time of the snapshot
	isReverse bool
	began     bool
	now       int64             // values that have expired by then are skipped
	value     []byte            // the most recently written value
	values    []version.Sibling // all values; nil for one value without expiry (see layout.go)
	err       error
}

// Next advances to the next pair. After it returns false, Close reports any error.
func (i *PairIter) Next() bool {
	for {
		ok := i.step()
		i.began = true
		if !ok || i.hasValue() {
			return ok
		}
		if i.err != nil {
			return false
		}
	}
}

func (i *PairIter) step() bool {
	switch {
	case i.began && i.isReverse:
		return i.it.Prev()
	case i.began:
		return i.it.Next()
	case i.isReverse:
		return i.it.Last()
	}
	return i.it.First()
}

// hasValue decodes the current object, and reports whether it has an unexpired value.
func (i *PairIter) hasValue() bool {
	object := i.it.Value()
	if i.s.isBlind(object) { // a single value after a fixed header needs no decoding; see layout.go
		i.value = object[len(i.s.blindHead):]
		i.values = nil
		// In the plain layout, a program that embeds the engine can have set an expiry time.
		if !i.s.isObjects && !i.it.Expiry().IsZero() {
			i.values = []version.Sibling{{Value: i.value, Expires: millisOf(i.it.Expiry())}}
		}
		return true
	}

	o, err := decodeValues(object, i.Key())
	if i.now != 0 {
		o = resolveUnder(i.rules, i.Key(), o)
	}

	i.values = o.ValuesAt(i.now)
	i.err = err
	if len(i.values) == 0 {
		return false
	}
	i.value = i.values[0].Value
	return true
}

func (i *PairIter) Key() []byte { return i.it.Key()[len(i.s.keyPrefix):] }

// Value returns the value that was written last.
func (i *PairIter) Value() []byte { return i.value }

// Values returns all values with their expiry times, the most recently written first.
func (i *PairIter) Values() []version.Sibling {
	if i.values != nil {
		return i.values
	}
	return []version.Sibling{{Value: i.value}}
}

// ValueBytes returns the total size of the current key's values.
func (i *PairIter) ValueBytes() int {
	if i.values == nil {
		return len(i.value)
	}
	all := version.Object{Siblings: i.values}
	return all.SiblingsBytes()
}

// Close releases the iterator and returns the error that ended the iteration, if any.
func (i *PairIter) Close() error { return errors.Join(i.err, i.it.Err(), i.it.Close()) }
