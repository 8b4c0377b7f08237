package lsm

import (
	"fmt"
	"testing"

	"kvd/lsm/vfs"
	"kvd/sstable"
)

// countedIter counts the moves of what a merge reads.
type countedIter struct {
	sstable.Iterator
	moves *int
}

func (it countedIter) First() bool             { *it.moves++; return it.Iterator.First() }
func (it countedIter) Last() bool              { *it.moves++; return it.Iterator.Last() }
func (it countedIter) SeekGE(user []byte) bool { *it.moves++; return it.Iterator.SeekGE(user) }
func (it countedIter) SeekLT(user []byte) bool { *it.moves++; return it.Iterator.SeekLT(user) }
func (it countedIter) Next() bool              { *it.moves++; return it.Iterator.Next() }
func (it countedIter) Prev() bool              { *it.moves++; return it.Iterator.Prev() }

// countMoves returns where the moves are counted that it makes in memtables and tables.
func countMoves(it *Iter) *int {
	moves := new(int)
	children := it.c.children
	for i := range children {
		children[i] = sstable.MergeInput{Iterator: countedIter{children[i].Iterator, moves}}
	}
	it.c.merge.Init(children)
	return moves
}

// scanWork returns how many pairs a scan within bounds meets, and with how many moves at most,
// forward and backward.
func scanWork(t *testing.T, newIter func(IterOptions) *Iter, o IterOptions) (pairs, moves int) {
	t.Helper()
	for _, backward := range []bool{false, true} {
		it := newIter(o)
		count, n := countMoves(it), 0
		first, next := it.First, it.Next
		if backward {
			first, next = it.Last, it.Prev
		}
		for ok := first(); ok; ok = next() {
			n++
		}
		if err := it.Close(); err != nil || backward && n != pairs {
			t.Fatalf("%d pairs, backward %v: %v", n, backward, err)
		}
		pairs, moves = n, max(moves, *count)
	}
	return pairs, moves
}

// layouts are the places where what was written since a snapshot can be.
var layouts = []struct {
	name  string
	place func(t *testing.T, db *DB)
}{
	{"memtable", func(*testing.T, *DB) {}},
	{"level 0", func(t *testing.T, db *DB) {
		if err := db.Flush(); err != nil {
			t.Fatal(err)
		}
	}},
	{"deeper", func(t *testing.T, db *DB) {
		if err := db.Compact(t.Context(), nil, nil); err != nil {
			t.Fatal(err)
		}
	}},
}

// A scan at an older sequence number does not step over newer entries beyond its bounds.
func TestBoundedScanEndsAtItsBound(t *testing.T) {
	for _, l := range layouts {
		t.Run(l.name, func(t *testing.T) {
			db := mustOpen(t, "db", Options{FS: vfs.NewMem()})
			defer mustClose(t, db)
			if err := db.Put([]byte("b/1"), []byte("value"), NoSync); err != nil {
				t.Fatal(err)
			}
			o := IterOptions{Lower: []byte("b/"), Upper: []byte("b0")}
			if err := db.NewIter(o).Close(); err != nil { // the order is made: a list takes the rest
				t.Fatal(err)
			}
			s, old := db.NewSnapshot(), []*Iter{db.NewIter(o), db.NewIter(o)}
			for i := range 4000 {
				k := fmt.Appendf(nil, "%c/%05d", "ac"[i%2], i)
				if err := db.Put(k, []byte("value"), NoSync); err != nil {
					t.Fatal(err)
				}
				if i%3 == 0 {
					if err := db.Delete(k, NoSync); err != nil {
						t.Fatal(err)
					}
				}
			}
			l.place(t, db)
			for name, newIter := range map[string]func(IterOptions) *Iter{
				"now": db.NewIter, "snapshot": s.NewIter,
				"old iterator": func(IterOptions) *Iter {
					it := old[0]
					old = old[1:]
					return it
				},
			} {
				if pairs, moves := scanWork(t, newIter, o); pairs != 1 || moves > 30 {
					t.Errorf("%s: %d moves for %d pairs", name, moves, pairs)
				}
			}
			if err := s.Close(); err != nil {
				t.Fatal(err)
			}
		})
	}
}

// A scan does not read blocks beyond its bounds from disk.
func TestBoundedScanReadsItsBlocksOnly(t *testing.T) {
	for _, l := range layouts[1:] {
		t.Run(l.name, func(t *testing.T) {
			db := mustOpen(t, "db", Options{FS: vfs.NewMem(), BlockBytes: 64, CacheBytes: -1})
			defer mustClose(t, db)
			pauseCompactions(db) // their reads would be counted too
			for i := range 1000 {
				if i/10%2 == 0 {
					if err := db.Put(fmt.Appendf(nil, "%04d", i), make([]byte, 50), NoSync); err != nil {
						t.Fatal(err)
					}
				}
			}
			l.place(t, db)
			for _, o := range []IterOptions{
				{Lower: []byte("0500"), Upper: []byte("0501")}, // a block
				{Lower: []byte("0515"), Upper: []byte("0516")}, // a gap
			} {
				before := db.Metrics().Cache
				_, _ = scanWork(t, db.NewIter, o)
				after := db.Metrics().Cache
				if n := after.Misses - before.Misses; n > 4 {
					t.Errorf("%s to %s: %d blocks read, there and back", o.Lower, o.Upper, n)
				}
			}
		})
	}
}

// A scan seeks past the many versions of a key in a memtable instead of stepping over each.
func TestManyVersionsArePassedAtOnce(t *testing.T) {
	const versions = 20_000
	for _, linked := range []bool{false, true} {
		t.Run(fmt.Sprintf("linked=%v", linked), func(t *testing.T) {
			db := mustOpen(t, "db", Options{FS: vfs.NewMem()})
			defer mustClose(t, db)
			put := func(key string) {
				if err := db.Put([]byte(key), []byte(key), NoSync); err != nil {
					t.Fatal(err)
				}
			}
			var snapshots []*Snapshot
			for i := range versions {
				if linked { // asking for the order over and over has new entries go into the list
					if err := db.NewIter(IterOptions{}).Close(); err != nil {
						t.Fatal(err)
					}
				}
				if i == 0 || i == versions/2 {
					put("a")
					put("c")
					snapshots = append(snapshots, db.NewSnapshot())
				}
				put("b")
				if err := db.Delete([]byte("d"), NoSync); err != nil {
					t.Fatal(err)
				}
			}
			for i, newIter := range []func(IterOptions) *Iter{
				snapshots[0].NewIter, snapshots[1].NewIter, db.NewIter,
			} {
				pairs, moves := scanWork(t, newIter, IterOptions{})
				if pairs != min(2+i, 3) || moves > 300 {
					t.Errorf("%d pairs with %d moves", pairs, moves)
				}
			}
			for _, s := range snapshots {
				if err := s.Close(); err != nil {
					t.Fatal(err)
				}
			}
		})
	}
}
