package txn

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"sort"

	"kvd/lsm/kv"
)

// MaxReadBytes limits the size of a read set. Each key, and each bound of a range, counts as its
// length plus entryBytes.
const (
	MaxReadBytes = 64 << 20
	entryBytes   = 32
)

// ErrTooLarge means that the reads or the writes of a transaction would exceed their limit.
var ErrTooLarge = errors.New("transaction is too large")

var errTooManyReads = fmt.Errorf("%w: its read set would exceed %d bytes", ErrTooLarge,
	MaxReadBytes)

// Range is the keys in [Lower, Upper). An empty bound is unbounded.
type Range struct{ Lower, Upper []byte }

// below reports whether key is less than an upper bound.
func below(key, upper []byte) bool { return len(upper) == 0 || bytes.Compare(key, upper) < 0 }

// ReadSet is the set of keys whose value or absence a transaction has observed. The zero value is
// empty. Reads are added in any order. Sort must be called before the set is searched.
type ReadSet struct {
	Keys   [][]byte
	Ranges []Range

	chunk []byte // backs the most recently added keys and bounds
	size  int    // see Size
}

// Empty reports whether nothing was read.
func (r *ReadSet) Empty() bool { return len(r.Keys)+len(r.Ranges) == 0 }

// Size returns the size that counts toward MaxReadBytes.
func (r *ReadSet) Size() int { return r.size }

// Reset empties the set and keeps its memory.
func (r *ReadSet) Reset() {
	*r = ReadSet{Keys: r.Keys[:0], Ranges: r.Ranges[:0], chunk: r.chunk[:0]}
}

// AddKey adds a copy of key, or returns ErrTooLarge.
func (r *ReadSet) AddKey(key []byte) error {
	if len(key) > MaxReadBytes-entryBytes-r.size {
		return errTooManyReads
	}
	r.Keys = append(r.Keys, r.clone(key))
	return nil
}

// addRange adds a copy of a range that has already been read, so it cannot refuse it.
func (r *ReadSet) addRange(lower, upper []byte) {
	if below(lower, upper) {
		r.Ranges = append(r.Ranges, Range{r.clone(lower), r.clone(upper)})
	}
}

// clone copies key into the current chunk, and counts it toward the size.
func (r *ReadSet) clone(key []byte) []byte {
	if len(key) > cap(r.chunk)-len(r.chunk) {
		r.chunk = make([]byte, 0, max(len(key), min(2*cap(r.chunk)+256, 1<<20)))
	}
	r.size += len(key) + entryBytes
	r.chunk = append(r.chunk, key...)
	return slices.Clip(r.chunk[len(r.chunk)-len(key):])
}

// Sort orders the keys and ranges, removes duplicate keys, and unites ranges that overlap or touch.
func (r *ReadSet) Sort() {
	if len(r.Keys) > 1 {
		slices.SortFunc(r.Keys, bytes.Compare)
		r.Keys = slices.CompactFunc(r.Keys, bytes.Equal)
	}
	if len(r.Ranges) < 2 {
		return
	}

	slices.SortFunc(r.Ranges, func(a, b Range) int { return bytes.Compare(a.Lower, b.Lower) })
	united := r.Ranges[:1]
	for _, next := range r.Ranges[1:] {
		switch last := &united[len(united)-1]; {
		case len(last.Upper) == 0:
			// last has no upper bound, so it includes next.
		case bytes.Compare(last.Upper, next.Lower) < 0:
			united = append(united, next)
		case below(last.Upper, next.Upper):
			last.Upper = next.Upper
		}
	}
	r.Ranges = united
}

// from returns the keys at or after key, and the ranges that end after it.
func (r *ReadSet) from(key []byte) ([][]byte, []Range) {
	i, _ := slices.BinarySearchFunc(r.Keys, key, bytes.Compare)
	j := sort.Search(len(r.Ranges), func(j int) bool { return below(key, r.Ranges[j].Upper) })
	return r.Keys[i:], r.Ranges[j:]
}

// Between returns the keys and ranges that overlap the closed interval [first, last].
func (r *ReadSet) Between(first, last []byte) ([][]byte, []Range) {
	keys, ranges := r.from(first)
	i := sort.Search(len(keys), func(i int) bool { return bytes.Compare(keys[i], last) > 0 })
	j := sort.Search(len(ranges), func(j int) bool {
		return bytes.Compare(ranges[j].Lower, last) > 0
	})
	return keys[:i], ranges[:j]
}

// Contains reports whether key was read.
func (r *ReadSet) Contains(key []byte) bool {
	keys, ranges := r.from(key)
	if len(keys) > 0 && bytes.Equal(keys[0], key) {
		return true
	}
	return len(ranges) > 0 && bytes.Compare(ranges[0].Lower, key) <= 0
}

// Overlaps reports whether a key in [lower, upper) was read. An empty bound is unbounded.
func (r *ReadSet) Overlaps(lower, upper []byte) bool {
	keys, ranges := r.from(lower)
	if len(keys) > 0 && below(keys[0], upper) {
		return true
	}
	return len(ranges) > 0 && below(ranges[0].Lower, upper)
}

// writtenBy reports whether an encoded batch writes a key that was read.
func (r *ReadSet) writtenBy(record []byte) bool {
	for w := kv.WritesOf(record); w.Next(); {
		if r.Contains(w.Key) || (w.Kind == kv.KindDeleteRange && r.Overlaps(w.Key, w.Value)) {
			return true
		}
	}
	return false
}
