package sstable

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
)

// TestBoundedIterReadsNoBlockBeyond checks that a bounded iterator returns every entry within its
// bounds in both directions. It may read only the blocks with such entries and the block in which
// it starts.
func TestBoundedIterReadsNoBlockBeyond(t *testing.T) {
	for seed := range uint64(30) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := seeded(t, seed)
			es := randomEntries(r, 1+r.IntN(400))
			rd := open(t, build(t, WriterOptions{BlockBytes: 1 + r.IntN(600)}, es), nil)
			for range 20 {
				lower, upper := es[r.IntN(len(es))].key.User, es[r.IntN(len(es))].key.User
				if bytes.Compare(lower, upper) > 0 {
					lower, upper = upper, lower
				}
				if len(upper) == 0 || r.IntN(2) == 0 {
					upper = append(slices.Clone(upper), 0)
				}
				checkBounded(t, rd, es, lower, upper)
			}
		})
	}
}

// TestKeyAt checks that the key for an offset separates the keys of earlier blocks from all others.
func TestKeyAt(t *testing.T) {
	for seed := range uint64(30) {
		r := seeded(t, seed)
		es := randomEntries(r, 1+r.IntN(400))
		rd := open(t, build(t, WriterOptions{BlockBytes: 1 + r.IntN(600)}, es), nil)
		for _, offset := range []uint64{0, r.Uint64N(rd.props.DataBytes), rd.props.Bytes} {
			at := rd.KeyAt(offset)
			for i, e := range es {
				if i > 0 && bytes.Equal(e.key.User, es[i-1].key.User) {
					continue // a key is where its first version is
				}
				isBefore := rd.index.offsets[blockOf(t, rd, e.key)] < offset
				if isBefore != (bytes.Compare(e.key.User, at) < 0) {
					t.Fatalf("seed %d: %q for offset %d, and %v is before that: %v", seed, at, offset, e.key, isBefore)
				}
			}
		}
	}
}

func checkBounded(t *testing.T, rd *Reader, es []entry, lower, upper []byte) {
	t.Helper()
	var want []Key
	blocks, last := 0, -1
	for _, e := range es {
		if bytes.Compare(e.key.User, lower) < 0 || bytes.Compare(e.key.User, upper) >= 0 {
			continue
		}
		want = append(want, e.key)
		if at := blockOf(t, rd, e.key); at != last {
			blocks, last = blocks+1, at
		}
	}
	it := rd.NewIter(IterOptions{Lower: lower, Upper: upper})
	defer it.Close()
	for _, backward := range []bool{false, true} {
		it.misses = 0
		first, next := it.First, it.Next
		if backward {
			first, next = it.Last, it.Prev
			slices.Reverse(want)
		}
		var got []Key
		for ok := first(); ok; ok = next() {
			user := it.Key().User
			if bytes.Compare(user, lower) >= 0 && bytes.Compare(user, upper) < 0 {
				got = append(got, it.Key().Clone())
			}
		}
		same := func(a, b Key) bool { return Compare(a, b) == 0 }
		if it.Err() != nil || !slices.EqualFunc(got, want, same) {
			t.Fatalf("[%q, %q) backward %v: %d entries, want %d, error %v", lower, upper, backward,
				len(got), len(want), it.Err())
		}
		if int(it.misses) > blocks+1 {
			t.Fatalf("[%q, %q) backward %v: %d blocks read for entries in %d of %d", lower, upper,
				backward, it.misses, blocks, rd.index.blocks())
		}
	}
}

// blockOf returns the block that has the entry with the given key.
func blockOf(t *testing.T, rd *Reader, key Key) int {
	it := rd.NewIter(IterOptions{})
	defer it.Close()
	ok := it.SeekGE(key.User)
	for ; ok && Compare(it.Key(), key) < 0; ok = it.Next() {
	}
	if !ok {
		t.Fatalf("%v is not there", key)
	}
	return it.blockNumber
}
