package lsm

import (
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/internal/remote"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// hotKeys are two stretches of wideColdDB, a tenth of it.
func hotKeys() (all []int) {
	for i := range 1200 {
		all = append(all, 3000+i, 15_000+i)
	}
	return all
}

func readKeys(t *testing.T, db *DB, keys ...int) {
	t.Helper()
	for _, i := range keys {
		if got, err := db.Get(coldKey(i)); err != nil || string(got) != string(coldValue(i)) {
			t.Fatalf("key %d: %d bytes, %v", i, len(got), err)
		}
	}
}

func writeKeys(t *testing.T, db *DB, keys ...int) {
	t.Helper()
	for _, i := range keys {
		if err := db.Put(coldKey(i), coldValue(i), NoSync); err != nil {
			t.Fatal(err)
		}
	}
}

// pass has time pass in which these keys are read, and the mover do what is due then.
func (db *DB) pass(t *testing.T, age int64, keys ...int) {
	t.Helper()
	db.agedAtOpen.Add(age)
	readKeys(t, db, keys...)
	if err := db.tiering.moveTables(t.Context(), db.age()); err != nil {
		t.Fatal(err)
	}
}

func mustCompact(t *testing.T, db *DB) {
	t.Helper()
	if err := db.Compact(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
}

// cutColdDB is wideColdDB with all in the store but hotKeys.
func cutColdDB(t *testing.T, store *memoryStore) *DB {
	t.Helper()
	db := wideColdDB(t, coldOptions(vfs.NewMem(), store))
	for range readWindowsPerPeriod + 1 {
		db.pass(t, db.tiering.readWindow(), hotKeys()...)
	}
	return db
}

// A tenth of an SSTable is read constantly. The rest is split off, is not merged back, and moves
// when Tier.After has passed but not earlier, also across a restart.
func TestColdStretchesMove(t *testing.T) {
	testform.Slow(t)
	store := newMemoryStore(t)
	o := coldOptions(vfs.NewMem(), store)
	db := wideColdDB(t, o)
	defer func() { mustClose(t, db) }()
	for range remote.MinUsesForSplit {
		db.pass(t, 0, hotKeys()...)
	}
	if _, all := db.countCold(); all != 1 {
		t.Fatalf("%d tables after a moment", all)
	}
	for day := 1; day < readWindowsPerPeriod; day++ {
		db.pass(t, db.tiering.readWindow()+1, hotKeys()...)
		if day == 10 {
			o = db.opts
			mustClose(t, db)
			db = mustOpen(t, "d", o)
		}
		mustCompact(t, db)
		if cold, all := db.countCold(); cold > 0 || all != 5 {
			t.Fatalf("day %d: %d of %d tables have moved", day, cold, all)
		}
	}
	db.pass(t, db.tiering.readWindow(), hotKeys()...)
	if m := db.Metrics().Tier; m.Tables != 3 || m.Bytes < 24_000*500*80/100 {
		t.Errorf("%d tables with %d bytes have moved", m.Tables, m.Bytes)
	}
	store.before = func(string, string) error { return tier.ErrAway }
	readKeys(t, db, hotKeys()...)
	store.before = nil
	for i := range 24_000 {
		readKeys(t, db, i)
	}
}

// Hot keys that extend slightly into an unread chunk must not end up in the cold span, which would
// then be merged and split again.
func TestColdStretchHasAMargin(t *testing.T) {
	const size = 32 * remote.ChunkBytes
	u := remote.NewUsage(size, 0)
	for range remote.MinUsesForSplit {
		u.RecordRead(10*remote.ChunkBytes, 3*remote.ChunkBytes, size, 1)
	}
	got, _ := u.Unread(size, 1)
	if len(got) != 2 || got[0].From != 0 || got[1].To != size ||
		got[0].To > 10*remote.ChunkBytes-100<<10 || got[1].From < 13*remote.ChunkBytes+100<<10 {
		t.Errorf("stretches %v", got)
	}
}

// Random reads leave different long spans unread each day, which is no reason to split.
func TestColdTableReadAtRandomIsNotCut(t *testing.T) {
	db := wideColdDB(t, coldOptions(vfs.NewMem(), newMemoryStore(t)))
	defer func() { mustClose(t, db) }()
	r := rand.New(rand.NewPCG(1, 2))
	for range 300 {
		db.pass(t, db.tiering.readWindow(), r.IntN(24_000), r.IntN(24_000))
	}
	if cold, all := db.countCold(); cold > 0 || all != 1 {
		t.Errorf("%d tables, %d of them cold", all, cold)
	}
}

// Writes to hot keys do not cause the remote SSTables between them to be downloaded.
func TestMergeSparesColdTables(t *testing.T) {
	testform.Slow(t)
	store := newMemoryStore(t)
	db := cutColdDB(t, store)
	defer func() { mustClose(t, db) }()
	before := db.Metrics().Tier
	writeKeys(t, db, hotKeys()...)
	mustCompact(t, db)
	if m := db.Metrics().Tier; m.Requests != before.Requests || m.Tables != 3 {
		t.Errorf("%d requests, %d cold tables are left", m.Requests-before.Requests, m.Tables)
	}
	for i := range 24_000 {
		readKeys(t, db, i)
	}
	if err := db.Check(); err != nil {
		t.Error(err)
	}
}

// A cold table that is rewritten for a few keys moves again at once; with many new ones it waits.
func TestColdTableStaysColdAfterFewWrites(t *testing.T) {
	testform.Slow(t)
	for every, want := range map[int]int{1000: 3, 4: 2} {
		db := cutColdDB(t, newMemoryStore(t))
		writeKeys(t, db, hotKeys()...)
		for i := 6000; i < 14_000; i += every {
			writeKeys(t, db, i)
		}
		mustCompact(t, db)
		if cold, _ := db.countCold(); cold != 2 {
			t.Fatalf("%d cold tables after the merge", cold)
		}
		db.pass(t, 0)
		if cold, _ := db.countCold(); cold != want {
			t.Errorf("one key of %d was written: %d cold tables, want %d", every, cold, want)
		}
		mustClose(t, db)
	}
}

// New keys between two remote SSTables stay local, even if each of those SSTables also gets a key.
func TestKeysBetweenColdTablesStay(t *testing.T) {
	testform.Slow(t)
	db := cutColdDB(t, newMemoryStore(t))
	defer func() { mustClose(t, db) }()
	hot := db.tablesWhere(func(t *table) bool { return t.remote == nil })[0].meta
	if err := db.DeleteRange(hot.Smallest.User, keyAfter(hot), NoSync); err != nil {
		t.Fatal(err)
	}
	mustCompact(t, db)
	writeKeys(t, db, append(hotKeys()[:1200], 10, 10_000)...)
	mustCompact(t, db)
	db.pass(t, 0)
	_, isHere, err := db.Hooks().GetHere(nil, coldKey(3100))
	if !isHere || err != nil || db.Metrics().Tier.Tables != 3 {
		t.Errorf("a new key is on the disk: %v, %v; %+v", isHere, err, db.Metrics().Tier)
	}
}

// Compacting a few keys into an SSTable neither resets its last use nor splits a sliver off a full
// one.
func TestColdTablesAgeBesideFewWrites(t *testing.T) {
	o := coldOptions(vfs.NewMem(), newMemoryStore(t))
	o.Compaction.TableBytes = 256 << 10
	db := coldDB(t, "d", o)
	defer func() { mustClose(t, db) }()
	_, before := db.countCold()
	for day := range readWindowsPerPeriod/2 + 1 {
		db.pass(t, 2*db.tiering.readWindow())
		writeKeys(t, db, 2*day+1, 2*day+1501, 2*day+2501)
		mustCompact(t, db)
	}
	db.pass(t, 0)
	if cold, all := db.countCold(); cold != all || all != before {
		t.Errorf("%d of %d tables have moved; there were %d", cold, all, before)
	}
}

// Reads accumulate across compactions, so an SSTable of which a little is read every day stays
// local.
func TestColdReadsAddUpAcrossMerges(t *testing.T) {
	testform.Slow(t)
	db := wideColdDB(t, coldOptions(vfs.NewMem(), newMemoryStore(t)))
	defer func() { mustClose(t, db) }()
	for day := range readWindowsPerPeriod {
		db.pass(t, 2*db.tiering.readWindow(), 100+700*day)
		writeKeys(t, db, 23_000)
		mustCompact(t, db)
		if n := db.Metrics().Tier.MovedOut; n > 0 {
			t.Fatalf("it has moved on day %d", 2*day)
		}
	}
}

// A flush does not open the tails of remote SSTables, because writers would wait for that.
func TestFlushReadsNoTail(t *testing.T) {
	var opened atomic.Int64
	disk := vfs.NewFault(vfs.NewMem(), func(o vfs.Op) error {
		if o.Kind == vfs.OpReadAt && strings.HasSuffix(o.Name, ".tail") {
			opened.Add(1)
		}
		return nil
	})
	db := coldDB(t, "d", coldOptions(disk, newMemoryStore(t)))
	defer func() { mustClose(t, db) }()
	moveAll(t, db)
	writeKeys(t, db, 10, 1000, 3000)
	if err := db.Delete(coldKey(2000), NoSync); err != nil {
		t.Fatal(err)
	}
	pauseCompactions(db) // a compaction after the flush may open tails
	awaitRest(db)
	opened.Store(0)
	if err := db.Flush(); err != nil || opened.Load() > 0 {
		t.Errorf("%d reads of tails, %v", opened.Load(), err)
	}
	if _, err := db.Get(coldKey(2000)); err != ErrNotFound {
		t.Errorf("a deleted key: %v", err)
	}
}
