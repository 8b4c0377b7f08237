package lsm

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// recordStory is a database of 2 MiB in records that have one large body and 20 small fields.
type recordStory struct {
	t         *testing.T
	db        *DB
	bodyBytes int
}

func (s *recordStory) records() int { return 2 << 20 / s.bodyBytes }

func recordField(record, field int) []byte { return fmt.Appendf(nil, "%05d/%02d", record, field) }

func (s *recordStory) write() {
	body, r := make([]byte, s.bodyBytes), rand.NewChaCha8([32]byte{})
	for i := range s.records() {
		_, _ = r.Read(body) // never fails
		check(s.t, s.db.Put(recordField(i, 0), body, NoSync))
		for field := range 20 {
			check(s.t, s.db.Put(recordField(i, 1+field), []byte("field"), NoSync))
		}
	}
}

func TestLargeValuesAmongSmallOnesAreReclaimed(t *testing.T) {
	for name, c := range map[string]struct {
		o                             Options
		bodyBytes                     int
		overwrites, reopens, isTiered bool
	}{
		"deleted":              {bodyBytes: 10_000},
		"few and huge":         {bodyBytes: 500_000},
		"smaller than a block": {bodyBytes: 3000},
		"overwritten":          {bodyBytes: 10_000, overwrites: true},
		"deletes in the WAL":   {bodyBytes: 10_000, reopens: true},
		"tiered":               {bodyBytes: 10_000, isTiered: true},
		"tiered and reopened":  {bodyBytes: 10_000, reopens: true, isTiered: true},
		"separated":            {bodyBytes: 10_000, o: Options{SeparateValues: true}},
		"paged indexes":        {bodyBytes: 10_000, overwrites: true, o: Options{IndexBytes: 1}},
		"no filters":           {bodyBytes: 10_000, o: Options{FilterBitsPerKey: -1}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c.o.FS, c.o.MemtableBytes = vfs.NewMem(), 8<<20
				if c.isTiered {
					c.o.Tier = Tier{Store: newMemoryStore(t), After: time.Hour}
				}
				s := &recordStory{t, mustOpen(t, "d", c.o), c.bodyBytes}
				defer func() { mustClose(t, s.db) }()
				s.write()
				check(t, s.db.Compact(t.Context(), nil, nil))
				if c.isTiered {
					check(t, s.db.tiering.moveTables(t.Context(), 2*seconds(c.o.Tier.After)))
				}
				for i := range s.records() {
					if c.overwrites {
						check(t, s.db.Put(recordField(i, 0), make([]byte, 500), NoSync))
					} else {
						check(t, s.db.Delete(recordField(i, 0), NoSync))
					}
				}
				if c.reopens {
					mustClose(t, s.db)
					s.db = mustOpen(t, "d", c.o)
				}
				time.Sleep(10 * time.Second)
				var bytes uint64
				for _, table := range s.db.state.Load().version.all() {
					bytes += table.Meta.Bytes
				}
				if bytes > 400_000 {
					t.Errorf("%d bytes remain", bytes)
				}
			})
		})
	}
}

func TestOverwritesOfEqualSizeAreCheapToMeasureAndNoGarbage(t *testing.T) {
	for _, bodyBytes := range []int{1000, 10_000} {
		var reads atomic.Int64
		db := mustOpen(t, "d", Options{FS: vfs.NewFault(vfs.NewMem(), func(op vfs.Op) error {
			if op.Kind == vfs.OpReadAt {
				reads.Add(1)
			}
			return nil
		})})
		s := &recordStory{t, db, bodyBytes}
		s.write()
		check(t, db.Compact(t.Context(), nil, nil))
		state := db.acquireState()
		b, it := shadowEstimator{older: state.version}, db.NewIter(IterOptions{})
		pairs := drainPairs(t, it)
		reads.Store(0)
		for _, key := range slices.Sorted(maps.Keys(pairs)) {
			b.add(sstable.MakeKey([]byte(key), 1, sstable.KindPut), len(pairs[key]))
		}
		if n := reads.Load(); b.puts.measured > 2<<20/100 || n > 50 {
			t.Errorf("bodies of %d bytes: %.0f bytes of garbage after %d reads", bodyBytes, b.puts.measured, n)
		}
		db.releaseState(state)
		mustClose(t, db)
	}
}

func TestDeletingEveryKeyFreesRareLargeValues(t *testing.T) {
	testform.Slow(t)
	const keys = 20_000
	for name, o := range map[string]Options{"default": {}, "paged indexes": {IndexBytes: 1},
		"no filters": {FilterBitsPerKey: -1}, "separated": {SeparateValues: true}} {
		synctest.Test(t, func(t *testing.T) {
			o.FS, o.Compression = vfs.NewMem(), NoCompression
			db := mustOpen(t, "d", o)
			defer mustClose(t, db)
			for i := range keys {
				check(t, db.Put(creditKey(i), make([]byte, 1+i%4000/3999*3_000_000), NoSync))
			}
			check(t, db.Compact(t.Context(), nil, nil))
			for i := range keys {
				check(t, db.Delete(creditKey(i), NoSync))
			}
			time.Sleep(time.Minute)
			if left := db.state.Load().version.all(); len(left) > 0 {
				t.Errorf("%s: %d files remain", name, len(left))
			}
		})
	}
}
