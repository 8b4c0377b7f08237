package lsm

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"kvd/lsm/internal/manifest"
	"kvd/lsm/vfs"
)

// RemoveObjects leaves nothing in the store, except for the objects that a checkpoint needs.
func TestRemoveObjects(t *testing.T) {
	for _, isCopied := range []bool{false, true} {
		store, disk := newMemoryStore(t), vfs.NewMem()
		o := coldOptions(disk, store)
		db := coldDB(t, "d", o)
		moveAll(t, db)
		if isCopied {
			if err := db.Checkpoint("copy"); err != nil {
				t.Fatal(err)
			}
		}
		before := store.names()
		if err := db.RemoveObjects(t.Context()); err != nil {
			t.Fatal(err)
		}
		moveAll(t, db)
		mustClose(t, db)
		switch {
		case !isCopied && len(store.objects) > 0:
			t.Errorf("%d objects are left", len(store.objects))
		case isCopied:
			if !slices.Equal(before, store.names()) {
				t.Errorf("%d objects of %d are left to the checkpoint", len(store.names()), len(before))
			}
			db = mustOpen(t, "copy", o)
			checkCold(t, db)
			mustClose(t, db)
		}
	}
}

// A clone of the disk writes under the same prefix and needs the original's objects, so they must
// stay.
func TestRemoveObjectsWithClone(t *testing.T) {
	store := newMemoryStore(t)
	db := coldDB(t, "d", coldOptions(vfs.NewMem(), store))
	moveAll(t, db)
	before := store.names()
	theirs := manifest.ObjectPrefix(db.tiering.owner.Load()) + "000077-0000000000000001.sst"
	if err := store.Put(t.Context(), theirs, strings.NewReader("x"), 1); err != nil {
		t.Fatal(err)
	}
	if err := db.RemoveObjects(t.Context()); err != nil {
		t.Fatal(err)
	}
	if n := len(store.names()); n != len(before)+1 {
		t.Errorf("%d objects of %d are left", n, len(before)+1)
	}
	mustClose(t, db)
}

// RemoveObjects returns even if an SSTable is being moved.
func TestRemoveObjectsWhileTablesMove(t *testing.T) {
	db := coldDB(t, "d", coldOptions(vfs.NewMem(), newMemoryStore(t)))
	db.tiering.token <- struct{}{}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := db.RemoveObjects(ctx); !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
	<-db.tiering.token
	mustClose(t, db)
}

// Scans, such as those of a joining node or an export, do not move remote SSTables back.
func TestColdTablesStayWhenTheyAreScanned(t *testing.T) {
	o := coldOptions(vfs.NewMem(), newMemoryStore(t))
	o.CacheBytes = -1
	db := coldDB(t, "d", o)
	moveAll(t, db)
	cold, _ := db.countCold()
	checkCold(t, db)
	if back := db.tiering.hotRemoteTables(db.age()); len(back) > 0 {
		t.Errorf("a scan brings %d tables of %d back", len(back), cold)
	}
	for i := range 2000 {
		if _, err := db.Get(coldKey(2 * i)); err != nil {
			t.Fatal(err)
		}
	}
	if back := db.tiering.hotRemoteTables(db.age()); len(back) == 0 {
		t.Error("tables stay away of which all keys are read")
	}
	mustClose(t, db)
}
