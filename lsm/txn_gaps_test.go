package lsm

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/lsm/vfs"
)

// A batch deletes long runs of keys, while it and other writers put keys into them. Every iterator,
// however old, must see its own view, whichever gaps the others have recorded.
func TestIndexedBatchGapsAgainstModel(t *testing.T) {
	const keys = 300
	for seed := range uint64(8) {
		r := rand.New(rand.NewPCG(seed, 9))
		db := mustOpen(t, "d", Options{FS: vfs.NewMem(), MemtableBytes: 64 << 10})
		stored, own, b := writesBetween(0, keys, "v"), ingestWrites{}, db.NewIndexedBatch()
		stored.apply(t, db, NoSync)
		var its [3]*Iter
		var views [3][]string
		for range 2500 {
			at, n := r.IntN(keys), r.IntN(len(its))
			one := writesBetween(at, at+1, "v")
			switch op := r.IntN(200); {
			case op < 16:
				for i := at; i < min(at+60, keys); i++ {
					key := coldKey(i)
					if op >= 6 && stored[string(key)] == "" {
						continue // leave a key that another writer can put into the gap
					}
					own[string(key)] = ""
					if op%4 == 0 {
						check(t, b.DeleteRange(key, append(slices.Clip(key), 0)))
					} else {
						check(t, b.Delete(key))
					}
				}
			case op < 24:
				check(t, b.Put(coldKey(at), []byte("v")))
				maps.Copy(own, one)
			case op < 44:
				one.apply(t, db, NoSync)
				stored = one.onto(stored)
			case op < 45:
				one.ingest(t, db)
				stored = one.onto(stored)
			case op < 47:
				check(t, b.Commit(NoSync))
				stored, own = own.onto(stored), ingestWrites{}
			case op < 110 || its[n] == nil:
				if its[n] != nil {
					check(t, its[n].Close())
				}
				lower, upper := r.IntN(2)*r.IntN(keys/3), keys-r.IntN(2)*r.IntN(keys/3)
				o := IterOptions{}
				if lower > 0 || upper < keys {
					o = IterOptions{Lower: coldKey(lower), Upper: coldKey(upper)}
				}
				its[n] = b.NewIter(o)
				views[n] = slices.DeleteFunc(slices.Sorted(maps.Keys(own.onto(stored))), func(key string) bool {
					return key < string(coldKey(lower)) || key >= string(coldKey(upper))
				})
			default:
				if err := compareSteps(its[n], views[n], coldKey(at), op%2 == 0); err != nil {
					t.Fatalf("seed %d: %v", seed, err)
				}
			}
		}
		for _, it := range its {
			check(t, it.Close())
		}
		mustClose(t, db)
	}
}

// compareSteps seeks it to key, takes a few steps, and compares each key with the sorted view.
func compareSteps(it *Iter, view []string, key []byte, backward bool) error {
	at, _ := slices.BinarySearch(view, string(key))
	seek, move, step := it.SeekGE, it.Next, 1
	if backward {
		seek, move, step = it.SeekLT, it.Prev, -1
		at--
	}
	seek(key)
	for range 4 {
		want := ""
		if 0 <= at && at < len(view) {
			want = view[at]
		}
		if string(it.Key()) != want {
			return fmt.Errorf("from %s by %d: at %q, want %q", key, step, it.Key(), want)
		}
		move()
		at += step
	}
	return it.Err()
}

// Writes to other keys do not make a batch forget its gaps, which would make draining quadratic.
func TestIndexedBatchKeepsGapsBesideOtherWriters(t *testing.T) {
	db := mustOpen(t, "d", Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	defer mustClose(t, db)
	writesBetween(0, 500, "v").apply(t, db, NoSync)
	b := db.NewIndexedBatch()
	for i := range 500 {
		check(t, db.Put([]byte("other"), nil, NoSync))
		it := b.NewIter(IterOptions{})
		if i > 50 && b.writes.Gaps().Load() == nil {
			t.Errorf("no gaps after %d deletions", i)
		}
		if !it.First() || string(it.Key()) != string(coldKey(i)) {
			t.Fatalf("key %d is %q", i, it.Key())
		}
		check(t, b.Delete(it.Key()))
		check(t, it.Close())
	}
}

// The spans of the database cannot serve a transaction that is older than the last write.
func TestTxnStepsOverStoredTombstonesOnce(t *testing.T) {
	db := mustOpen(t, "d", Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	defer mustClose(t, db)
	writesBetween(0, 500, "").apply(t, db, NoSync)
	check(t, db.View(func(tx *Txn) error {
		check(t, db.Put([]byte("other"), nil, NoSync))
		for scan, want := range []int{1, 0} {
			it := tx.NewIter(IterOptions{})
			// A cursor reports every long run of tombstones that it has stepped over.
			if it.First(); it.c.recordedSpans != want {
				t.Errorf("scan %d stepped over %d runs of tombstones, want %d", scan, it.c.recordedSpans, want)
			}
			check(t, it.Close())
		}
		return nil
	}))
}
