package lsm

import (
	"bytes"
	"errors"
	"sync/atomic"
	"testing"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// firstBytes keeps four bytes of each value, but nothing of that of key 4.
func firstBytes(dst, key, value []byte) []byte {
	if bytes.Equal(key, coldKey(4)) {
		return dst
	}
	return append(dst, value[:min(4, len(value))]...)
}

// checkStubs asks for the stubs of a coldDB all of whose tables have moved, and counts those it gets.
// What is no stub has to be the value.
func checkStubs(t *testing.T, db *DB) (stubs int) {
	t.Helper()
	for i := 0; i < 4000; i += 10 {
		got, isStub, err := db.Hooks().GetStub([]byte("before"), coldKey(i))
		want := coldValue(i)
		if isStub {
			want, stubs = want[:4], stubs+1
		}
		if err != nil || string(got) != "before"+string(want) {
			t.Fatalf("key %d: %d bytes, %v", i, len(got), err)
		}
	}
	return stubs
}

func stubFiles(t *testing.T, disk vfs.FS) []uint64 {
	t.Helper()
	files, err := datadir.ListFiles(disk, "d", datadir.FileStubs)
	check(t, err)
	return files
}

// Reading a stub needs no request, also after a restart. While the store is unavailable, stubs show
// which keys are absent. Newer versions hide stubs, and a stub file is deleted with its SSTable.
func TestStubsStayOnTheDisk(t *testing.T) {
	store, disk := newMemoryStore(t), vfs.NewMem()
	o := coldOptions(disk, store)
	o.Tier.Stub, o.FilterBitsPerKey = firstBytes, 1 // which lets most keys through
	db := coldDB(t, "d", o)
	if got, isStub, err := db.Hooks().GetStub(nil, coldKey(2)); err != nil || isStub || len(got) != 500 {
		t.Errorf("a value on the disk: %d bytes, %t, %v", len(got), isStub, err)
	}
	moveAll(t, db)
	mustClose(t, db)
	db = mustOpen(t, "d", o)
	defer mustClose(t, db)
	store.count()
	if n, requests := checkStubs(t, db), store.count(); n != 400 || requests > 0 {
		t.Errorf("%d stubs of 400, for %d requests", n, requests)
	}

	store.before = func(string, string) error { return tier.ErrAway }
	for i := 1; i < 400; i += 2 {
		_, err := db.Get(coldKey(i))
		_, _, again := db.Hooks().GetStub(nil, coldKey(i))
		if !errors.Is(err, ErrNotFound) || !errors.Is(again, ErrNotFound) {
			t.Fatalf("key %d, which is not there: %v, %v", i, err, again)
		}
	}
	if _, err := db.Get(coldKey(2)); !errors.Is(err, ErrTierAway) {
		t.Errorf("a value that is away: %v", err)
	}
	if _, _, err := db.Hooks().GetStub(nil, coldKey(4)); !errors.Is(err, ErrTierAway) {
		t.Errorf("a value without a stub: %v", err)
	}
	store.before = nil

	var b Batch
	b.Put(coldKey(0), []byte("newer"))
	b.Delete(coldKey(2))
	b.DeleteRange(coldKey(6), coldKey(7))
	check(t, db.Apply(&b, NoSync), db.Flush())
	if got, isStub, err := db.Hooks().GetStub(nil, coldKey(0)); err != nil || isStub || string(got) != "newer" {
		t.Errorf("a value that was replaced: %q, %t, %v", got, isStub, err)
	}
	for _, i := range []int{2, 6} {
		if _, _, err := db.Hooks().GetStub(nil, coldKey(i)); !errors.Is(err, ErrNotFound) {
			t.Errorf("key %d, which was deleted: %v", i, err)
		}
	}
	check(t, db.DeleteRange(coldKey(0), coldKey(4000), NoSync), db.Compact(t.Context(), nil, nil))
	awaitMetrics(t, db, "the stubs are gone", func(Metrics) bool { return len(stubFiles(t, disk)) == 0 })
	check(t, db.Check())
}

// A missing, truncated or corrupt stub file is not corruption of the database. Lookups return
// values until the file is rebuilt.
func TestStubsAreRebuilt(t *testing.T) {
	disk, store, o := coldClosed(t)
	o.Tier.Stub = firstBytes
	db := mustOpen(t, "d", o)
	repairStubs := func(what string, lacking func(stubs int) bool) {
		t.Helper()
		if n := checkStubs(t, db); !lacking(n) {
			t.Errorf("%s: %d stubs of 400", what, n)
		}
		db.tiering.windowStart = -seconds(later) // what was read brings no table back
		db.tiering.hotRemoteTables(db.age())
		check(t, db.tiering.moveTables(t.Context(), db.age()))
		store.count()
		if n := checkStubs(t, db); n != 400 || store.count() > 0 || db.Metrics().Damaged > 0 {
			t.Errorf("%s: %d stubs of 400 afterwards, %d damaged", what, n, db.Metrics().Damaged)
		}
		check(t, db.Check())
		mustClose(t, db)
	}
	repairStubs("never made", func(n int) bool { return n == 0 })

	files := stubFiles(t, disk)
	cut, err := disk.Create(datadir.StubsName("d", files[0]))
	check(t, err)
	check(t, writeAndCloseTail(cut, []byte("cut short")), disk.FlipByte(datadir.StubsName("d", files[1]), 100, 1),
		disk.Rename(datadir.StubsName("d", files[2]), datadir.StubsName("d", files[3])), // of another table
		disk.Rename(datadir.StubsName("d", files[4]), datadir.StubsName("d", 999_999)))  // of none
	db = mustOpen(t, "d", o)
	repairStubs("damaged", func(n int) bool { return n > 0 && n < 300 })
	if left := stubFiles(t, disk); len(left) != len(files) {
		t.Errorf("%d files of stubs for %d tables", len(left), len(files))
	}

	check(t, disk.FlipByte(datadir.StubsName("d", files[5]), 100, 1))
	db = mustOpen(t, "d", o)
	if report, err := db.Scrub(t.Context()); err != nil || report.Found > 0 || len(db.tiering.withoutStubs()) != 1 {
		t.Errorf("a scrub leaves %d tables without stubs: %+v, %v", len(db.tiering.withoutStubs()), report, err)
	}
	repairStubs("found by a scrub", func(n int) bool { return n < 400 })
}

// A range between two keys of a remote SSTable needs no request. A range with a remote key must
// fail during an outage, and so must one for which the stubs are corrupt.
func TestScanOfLocalKeysDoesNotNeedTheStore(t *testing.T) {
	store, disk := newMemoryStore(t), vfs.NewMem()
	o := coldOptions(disk, store)
	o.Tier.Stub = firstBytes
	db := coldDB(t, "d", o)
	defer func() { mustClose(t, db) }()
	moveAll(t, db)
	var isDown atomic.Bool
	store.before = func(string, string) error {
		if isDown.Load() {
			return tier.ErrAway
		}
		return nil
	}
	expect := func(from, to, want int, wantErr error) {
		t.Helper()
		it, n := db.NewIter(IterOptions{Lower: coldKey(from), Upper: coldKey(to)}), 0
		for ok := it.First(); ok; ok = it.Next() {
			n++
		}
		for ok := it.Last(); ok; ok = it.Prev() {
			n++
		}
		if err := it.Close(); n != 2*want || !errors.Is(err, wantErr) {
			t.Fatalf("[%d, %d): %d keys in both directions, %v", from, to, n, err)
		}
	}
	mustClose(t, db)
	check(t, disk.FlipByte(datadir.StubsName("d", stubFiles(t, disk)[0]), 100, 1))
	db = mustOpen(t, "d", o)
	isDown.Store(true)
	for i := 1001; i < 2000; i += 2 {
		if i == 1501 { // iterators take another path if there is a range tombstone
			check(t, db.DeleteRange(coldKey(3000), coldKey(3002), NoSync))
		}
		check(t, db.Put(coldKey(i), nil, NoSync))
		expect(i, i+1, 1, nil)
	}
	expect(1000, 1001, 0, ErrTierAway)
	expect(3, 4, 0, ErrTierAway)

	isDown.Store(false)
	check(t, db.tiering.rebuildStubs(t.Context()))
	for i := 1000; i < 2000; i++ {
		expect(i, i+1, 1, nil)
	}
	isDown.Store(true)
	expect(3, 4, 0, nil)
	if n := len(db.tiering.withoutStubs()); n > 0 {
		t.Errorf("%d stub files are unusable after they were rebuilt", n)
	}
}

// Stubs must add little to a short scan of remote data that is cached.
func BenchmarkCachedRemoteScan(b *testing.B) {
	o := coldOptions(vfs.NewMem(), newMemoryStore(b))
	o.Tier.Stub = firstBytes
	db, err := Open("d", o)
	check(b, err)
	defer db.Close()
	for i := range 2000 {
		check(b, db.Put(coldKey(i), coldValue(i), NoSync))
	}
	check(b, db.Compact(b.Context(), nil, nil), db.tiering.moveTables(b.Context(), seconds(later)))
	bounds := IterOptions{Lower: coldKey(20), Upper: coldKey(30)}
	for b.Loop() {
		it := db.NewIter(bounds)
		for ok := it.First(); ok; ok = it.Next() {
		}
		if err := it.Close(); err != nil {
			b.Fatal(err)
		}
	}
}
