package lsm

import (
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/vfs"
)

// putExpiring writes keys with 1000 incompressible bytes. The first expires after a minute, and each of the others
// one step later.
func putExpiring(t *testing.T, db *DB, from, to int, step time.Duration) {
	t.Helper()
	value, r := make([]byte, 1000), rand.NewChaCha8([32]byte{})
	for i := from; i < to; i++ {
		_, _ = r.Read(value) // never fails
		check(t, db.PutExpiring(coldKey(i), value, time.Now().Add(time.Minute+time.Duration(i-from)*step), NoSync))
	}
}

func entriesInTree(db *DB) (n uint64) {
	for _, t := range db.state.Load().version.all() {
		n += t.Meta.Entries
	}
	return n
}

func TestShortRunsRemoveExpiredData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20}
		for run := range 10 {
			db := mustOpen(t, "d", o)
			if n := entriesInTree(db); n > 100 {
				t.Errorf("run %d begins with %d entries, of which 100 are alive", run, n)
			}
			putExpiring(t, db, 100*run, 100*(run+1), 0)
			mustClose(t, db)
			time.Sleep(40 * time.Second)
		}
	})
}

func TestExpiredRemoteTablesAreNotDownloaded(t *testing.T) {
	for name, c := range map[string]struct {
		step      time.Duration
		reopens   bool
		permanent uint64
	}{
		"at once": {}, "after a restart": {reopens: true}, "gradually": {step: 10 * time.Second},
		"unless a key stays": {reopens: true, permanent: 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				o := Options{FS: vfs.NewMem(), Tier: Tier{Store: newMemoryStore(t), After: time.Hour}}
				db := mustOpen(t, "d", o)
				defer func() { mustClose(t, db) }()
				putExpiring(t, db, 0, 100, c.step)
				for i := range int(c.permanent) {
					check(t, db.Put(coldKey(i), nil, NoSync))
				}
				check(t, db.Compact(t.Context(), nil, nil))
				check(t, db.tiering.moveTables(t.Context(), 2*seconds(o.Tier.After)))
				if c.reopens {
					mustClose(t, db)
					db = mustOpen(t, "d", o)
				}
				before := db.Metrics().Tier
				time.Sleep(20 * time.Minute)
				if n := entriesInTree(db); n != c.permanent || before.Tables != 1 {
					t.Errorf("%d entries remain of %d remote SSTables", n, before.Tables)
				}
				if n := db.Metrics().Tier.FetchedBytes - before.FetchedBytes; (n > 0) != (c.permanent > 0) {
					t.Errorf("%d bytes were downloaded", n)
				}
			})
		})
	}
}

func TestExpiredDataCountsAsGarbageAndLeavesWithTheLastSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "d", Options{FS: vfs.NewMem()})
		defer mustClose(t, db)
		putExpiring(t, db, 0, 100, 0)
		check(t, db.Flush())
		snap := db.NewSnapshot()
		time.Sleep(time.Hour)
		if n := db.Metrics().GarbageBytes; n < 100_000 || entriesInTree(db) != 100 {
			t.Errorf("%d bytes of garbage in %d entries", n, entriesInTree(db))
		}
		synctest.Wait()
		check(t, snap.Close())
		time.Sleep(time.Second)
		if n := entriesInTree(db); n != 0 {
			t.Errorf("%d entries remain", n)
		}
	})
}

func TestExpiredTableIsNotDroppedAboveOlderValues(t *testing.T) {
	for _, pause := range []time.Duration{0, time.Second} { // the older values leave level 0 in a pause
		synctest.Test(t, func(t *testing.T) {
			o := Options{FS: vfs.NewMem()}
			db := mustOpen(t, "d", o)
			writesBetween(0, 100, "old").apply(t, db, Sync)
			check(t, db.Flush())
			time.Sleep(pause)
			putExpiring(t, db, 0, 100, 0)
			check(t, db.Flush())
			mustClose(t, db)
			time.Sleep(time.Hour)
			db = mustOpen(t, "d", o)
			defer mustClose(t, db)
			checkGets(t, db.Get, nil, 100)
			time.Sleep(time.Second)
			if n := entriesInTree(db); n != 0 {
				t.Errorf("%d entries remain", n)
			}
		})
	}
}
