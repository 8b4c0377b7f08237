package lsm

import (
	"io/fs"
	"slices"
	"strings"
	"testing"

	"kvd/lsm/vfs"
)

func TestCopyThatHasRewrittenEverythingWithdrawsItsClaim(t *testing.T) {
	t.Parallel()
	for _, how := range []string{"remove", "restart and remove", "run", "restart and run"} {
		for _, hasCheckpoint := range []bool{false, true} {
			store := newMemoryStore(t)
			o := coldOptions(vfs.NewMem(), store)
			mustClose(t, tieredCopy(t, o))
			db := openCopy(t, "b", o)
			if hasCheckpoint {
				check(t, db.Checkpoint("c"))
			}
			rewriteCold(t, db)
			if strings.HasPrefix(how, "restart") {
				mustClose(t, db)
				db = mustOpen(t, "b", o)
			}

			if strings.HasSuffix(how, "remove") {
				check(t, db.RemoveObjects(t.Context()))
			} else {
				awaitMetrics(t, db, "the tail files are gone", func(Metrics) bool {
					names, _ := o.FS.List("b")
					return !strings.Contains(strings.Join(names, " "), ".tail")
				})
				check(t, db.tiering.moveTables(t.Context(), db.age()))
				if len(store.claims()) != 1 {
					t.Errorf("%s: the claim did not last for Tier.Keep", how)
				}
				collect(t, db)
				check(t, db.Check())
			}
			mustClose(t, db)
			if claims := store.claims(); (len(claims) > 0) != hasCheckpoint {
				t.Errorf("%s, checkpoint %v: the claims are %v", how, hasCheckpoint, claims)
			}
		}
	}
}

func TestCloneKeepsTheObjectsOfAnOriginalThatHasStoppedSince(t *testing.T) {
	t.Parallel()
	disk := vfs.NewMem()
	o := coldOptions(disk, newMemoryStore(t))
	db := coldDB(t, "d", o)
	moveAll(t, db)
	clone := mustOpen(t, "d", coldOptions(disk.Crash(nil, vfs.KeepAll), o.Tier.Store))
	collect(t, clone)
	collect(t, clone) // deletes the original's marker
	mustClose(t, db)

	rewriteCold(t, clone)
	collect(t, clone)
	check(t, clone.RemoveObjects(t.Context()))
	mustClose(t, clone)
	db = mustOpen(t, "d", o)
	defer mustClose(t, db)
	checkCold(t, db)
}

func TestDeletedCheckpointKeepsNoObjectsAfterAReboot(t *testing.T) {
	t.Parallel()
	store, disk := newMemoryStore(t), vfs.NewMem()
	o := coldOptions(disk, store)
	db := coldDB(t, "a", o)
	moveAll(t, db)
	check(t, db.Checkpoint("b"))
	mustClose(t, openCopy(t, "b", o))
	names, err := disk.List("b")
	check(t, err)
	for _, base := range names {
		check(t, disk.Remove("b/"+base))
	}
	check(t, disk.SyncDir("b"))
	mustClose(t, db)

	o.FS = disk.Crash(nil, vfs.KeepAll)
	db = mustOpen(t, "a", o)
	defer mustClose(t, db)
	rewriteCold(t, db)
	collect(t, db)
	if left := append(store.names(), store.claims()...); len(left) > 0 {
		t.Errorf("objects that nobody needs: %v", left)
	}
}

func TestCopyThatMayNotClaimStillMovesItsTables(t *testing.T) {
	t.Parallel()
	store := newMemoryStore(t)
	store.before = func(method, name string) error {
		if method == "Put" && strings.Contains(name, "-copy-") {
			return fs.ErrPermission
		}
		return nil
	}
	o := coldOptions(vfs.NewMem(), store)
	mustClose(t, tieredCopy(t, o))
	db := mustOpen(t, "b", o)
	defer mustClose(t, db)
	check(t, db.Put([]byte("z"), []byte("v"), NoSync))
	check(t, db.Compact(t.Context(), []byte("z"), nil))

	moveAll(t, db)
	if m := db.Metrics().Tier; m.MovedOut == 0 || !strings.Contains(m.Error, "unprotected") {
		t.Errorf("%d SSTables have moved, and the error is %q", m.MovedOut, m.Error)
	}
}

func TestCleanupDeletesItsOwnUnfinishedUploads(t *testing.T) {
	t.Parallel()
	store := newMemoryStore(t)
	db := coldDB(t, "d", coldOptions(vfs.NewMem(), store))
	defer mustClose(t, db)
	moveAll(t, db)

	object := store.names()[0]
	others := []string{object + ".partial", db.Metrics().Tier.Prefix + "notes.part1",
		"0000000000000002/000009-0000000000000001.sst.part1"}
	want := slices.Sorted(slices.Values(append(store.names(), others...)))
	for _, name := range append(others, object+".part123") {
		check(t, store.Put(t.Context(), name, strings.NewReader("x"), 1))
	}
	collect(t, db)
	if left := store.names(); !slices.Equal(left, want) {
		t.Errorf("the store has %v, want %v", left, want)
	}
}
