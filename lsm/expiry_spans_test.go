package lsm

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/vfs"
)

func TestIteratorsStepOverExpiredKeysOnlyOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "d", Options{FS: vfs.NewMem()})
		defer mustClose(t, db)
		for i := range 2000 {
			check(t, db.PutExpiring(coldKey(i), nil, time.Now().Add(time.Second), NoSync))
		}
		check(t, db.Put(coldKey(1000), nil, NoSync))
		time.Sleep(time.Second)
		for _, move := range []func(*Iter) bool{(*Iter).First, (*Iter).Last} {
			for _, wantRuns := range []int{1, 0} {
				it := db.NewIter(IterOptions{})
				if !move(it) || !bytes.Equal(it.Key(), coldKey(1000)) {
					t.Errorf("the iterator is on %q", it.Key())
				}
				if it.c.recordedSpans != wantRuns {
					t.Errorf("stepped over %d long runs of expired keys, want %d", it.c.recordedSpans, wantRuns)
				}
				check(t, it.Close())
			}
		}
	})
}

// Many of the snapshots share a sequence number and differ only in their time.
func TestSpansOfExpiredKeysHideNothingFromEarlierReaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "d", Options{FS: vfs.NewMem()})
		defer mustClose(t, db)
		r, expires := rand.New(rand.NewPCG(1, 1)), make([]time.Time, 400)
		var readers []func()
		for step := range 300 {
			if step%5 == 0 {
				from, at := r.IntN(300), time.Now().Add(time.Duration(r.IntN(15))*time.Second)
				for i := range r.IntN(100) {
					expires[from+i] = at
					check(t, db.PutExpiring(coldKey(from+i), nil, at, NoSync))
				}
			}
			time.Sleep(time.Second)
			snap, want := db.NewSnapshot(), len(slices.DeleteFunc(slices.Clone(expires), func(at time.Time) bool {
				return !at.After(time.Now())
			}))
			defer func() { check(t, snap.Close()) }()
			readers = append(readers, func() {
				it, got := snap.NewIter(IterOptions{}), 0
				first, next := it.First, it.Next
				if r.IntN(2) == 0 {
					first, next = it.Last, it.Prev
				}
				for ok := first(); ok; ok = next() {
					got++
				}
				check(t, it.Close())
				if got != want {
					t.Fatalf("snapshot %d has %d keys, want %d", step, got, want)
				}
			})
			for _, read := range slices.Backward(readers[max(step-6, 0):]) {
				read()
			}
		}
	})
}
