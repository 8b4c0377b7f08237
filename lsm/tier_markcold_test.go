package lsm

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/compaction"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// A database receives 100 partitions, four at a time and nine tenths of them marked cold, along
// with writes to its other keys. The store is slower than the copy. Only the marked keys move,
// little is downloaded again, and little of the marked data is on the disk at any time.
func TestMarkedKeysPassThrough(t *testing.T) {
	testform.Slow(t)
	synctest.Test(t, func(t *testing.T) {
		const parts, each, hot, page = 100, 500, 50, 50
		store, disk := newMemoryStore(t), vfs.NewMem()
		store.before = func(method, _ string) error {
			if method == "Put" {
				time.Sleep(100 * time.Millisecond)
			}
			return nil
		}
		o := coldOptions(disk, store)
		o.MemtableBytes, o.Compaction = 256<<10, compaction.Config{BaseBytes: 1 << 20, TableBytes: 64 << 10}
		db := mustOpen(t, "d", o)
		defer func() { mustClose(t, db) }()
		onDisk := func() (n uint64) {
			for _, t := range db.tablesWhere(func(t *table) bool { return t.remote == nil }) {
				n += t.meta.Bytes
			}
			return n
		}
		r, maximum := rand.New(rand.NewPCG(1, 2)), uint64(0)
		for first := 0; first < parts; first += 4 {
			for i := range 4 * each / page {
				from := (first+i%4)*each + i/4*page
				for db.Hooks().IsBehindMarks() {
					time.Sleep(time.Millisecond)
				}
				for j := range page {
					writeKeys(t, db, from+j)
				}
				if from%each >= hot {
					db.Hooks().MarkCold(coldKey(from), coldKey(from+page), page*500)
				}
				writeKeys(t, db, r.IntN(first*each+1))
				maximum = max(maximum, onDisk())
			}
		}
		time.Sleep(time.Minute)
		const all = parts * each * 520
		m := db.Metrics().Tier
		t.Logf("%d bytes on the disk at most, %d in the end; %+v", maximum, onDisk(), m)
		if maximum > all/3 || onDisk() > all/5 || m.FetchedBytes > all/2 {
			t.Errorf("too much of %d bytes", all)
		}
		it, n := db.NewIter(IterOptions{}), 0
		for key, value := range it.All() {
			if !bytes.Equal(key, coldKey(n)) || !bytes.Equal(value, coldValue(n)) || it.IsCold() && n%each < hot {
				t.Fatalf("pair %d is %s, cold: %v", n, key, it.IsCold())
			}
			n++
		}
		if err := it.Close(); err != nil || n != parts*each {
			t.Errorf("%d pairs, %v", n, err)
		}
	})
}

// While the store is unavailable, marked keys stay on the disk and block no caller. Keys that
// existed before their mark move too, and no others do.
func TestMarkedKeysWaitForTheStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := newMemoryStore(t)
		var isBack atomic.Bool
		store.before = func(string, string) error {
			if !isBack.Load() {
				return tier.ErrAway
			}
			return nil
		}
		db := coldDB(t, "d", coldOptions(vfs.NewMem(), store))
		defer func() { mustClose(t, db) }()
		db.Hooks().MarkCold(coldKey(3), coldKey(3), 1<<30)
		db.Hooks().MarkCold(coldKey(1001), coldKey(3001), 1<<30)
		synctest.Wait()
		if cold, _ := db.countCold(); cold > 0 || db.Hooks().IsBehindMarks() {
			t.Errorf("%d tables have moved, behind: %v", cold, db.Hooks().IsBehindMarks())
		}
		isBack.Store(true)
		time.Sleep(maxCheckInterval + time.Minute)
		it, n := db.NewIter(IterOptions{}), 0
		for key := range it.All() {
			if it.IsCold() != (n > 1001 && n < 3001) {
				t.Fatalf("%s is cold: %v", key, it.IsCold())
			}
			n += 2
		}
		if err := it.Close(); err != nil {
			t.Error(err)
		}
		checkCold(t, db)
	})
}

func TestKeyRanges(t *testing.T) {
	for seed := range uint64(200) {
		r := rand.New(rand.NewPCG(seed, 1))
		var ranges keyRanges
		var model [40]bool
		for range 8 {
			lower := r.IntN(35)
			upper := lower + 1 + r.IntN(5)
			ranges = ranges.with([]byte{byte(lower)}, []byte{byte(upper)})
			for i := lower; i < upper; i++ {
				model[i] = true
			}
			lo := r.IntN(35)
			hi, runs := lo+r.IntN(5), 0
			for i := lo; i <= hi; i++ {
				if model[i] && (i == lo || !model[i-1]) {
					runs++
				}
			}
			if got := ranges.within([]byte{byte(lo)}, []byte{byte(hi)}); len(got) != runs {
				t.Fatalf("seed %d: %v within [%d, %d] of %v", seed, got, lo, hi, model)
			}
		}
		for i, is := range model {
			holds := func(r unreadRange) bool { return int(r.lower[0]) <= i && i < int(r.upper[0]) }
			if is != slices.ContainsFunc(ranges, holds) {
				t.Fatalf("seed %d: key %d of %v", seed, i, ranges)
			}
		}
	}
}
