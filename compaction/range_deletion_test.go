package compaction

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"testing"

	"kvd/sstable"
)

// snapshotList implements Snapshots for an ascending list that changes only by losing elements, or
// together with the tree.
type snapshotList []sstable.Seq

func (s snapshotList) FirstIn(from, to sstable.Seq) (sstable.Seq, bool) {
	if i, _ := slices.BinarySearch(s, from); i < len(s) && s[i] < to {
		return s[i], true
	}
	return 0, false
}

func (s snapshotList) Released() uint64 { return -uint64(len(s)) }

// The estimate examines a bounded number of tombstones, and does not miss a large one among them.
func TestDeletedBytesSamplesManyTombstones(t *testing.T) {
	const keys, keyBytes = 1 << 20, 1 << 16
	key := func(i int) []byte { return fmt.Appendf(nil, "%07d", i) }
	m := &sstable.Meta{Num: 1, Bytes: keys * keyBytes, Entries: keys, MinSeq: 1, MaxSeq: 1}
	m.Smallest.User, m.Largest.User = key(0), key(keys-1)
	for _, n := range []int{10, 100, 10_000} {
		list := RangeTombstones{{key(0), key(keys / 2), 2}}
		for i := range n {
			at := keys/2 + 1 + i*(keys/2/n)
			list = append(list, RangeTombstone{key(at), key(at + 1), 2})
		}
		calls := 0
		o := &Limits{Deleted: RangeTombstoneStack{list}, Between: func(_, _ int, lower, upper []byte) uint64 {
			calls++
			from, _ := strconv.Atoi(string(lower))
			to, _ := strconv.Atoi(string(upper))
			return uint64(to-from) * keyBytes
		}}
		want := uint64(keys/2+n) * keyBytes
		if got := (&Levels{bottomLevel: {m}}).DeletedBytes(o); got != want || calls > 100 {
			t.Errorf("%d tombstones: %d bytes, want %d; %d index searches", n, got, want, calls)
		}
		o.Between = func(int, int, []byte, []byte) uint64 { return 0 }
		if got := (&Levels{bottomLevel: {m}}).DeletedBytes(o); got != uint64(n+1)*4096 {
			t.Errorf("%d tombstones between large entries: %d bytes, want a block for each", n, got)
		}
		small := *m
		small.Bytes = keys * 128
		if got := (&Levels{bottomLevel: {&small}}).DeletedBytes(o); got != uint64(n+1)*128 {
			t.Errorf("%d tombstones within blocks: %d bytes, want an entry for each", n, got)
		}
	}
}

func TestCoveredInputsAreNotOpened(t *testing.T) {
	j := Job{Level: 5, Target: 6}
	j.Inputs = [2][]*sstable.Meta{{gapTable(2, "b", "m", 5, 0, 100)}, {gapTable(1, "c", "k", 1, 0, 100)}}
	result, err := Run(t.Context(), j, Config{}, Env{
		Deleted: RangeTombstones{{Lower: []byte("a"), Seq: 9}},
		Open:    func(*sstable.Meta) (sstable.Iterator, error) { return nil, errors.New("opened") },
	})
	if err != nil || len(result.Added) > 0 || len(j.Inputs[1]) != 1 || j.Inputs[1][0] == nil {
		t.Errorf("%v, %+v, inputs %v", err, result, j.Inputs)
	}
}
