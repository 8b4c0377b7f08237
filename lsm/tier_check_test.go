package lsm

import (
	"strings"
	"sync/atomic"
	"testing"

	"kvd/lsm/vfs"
)

// A tail file is removed after the manifest has forgotten its object. Check must not report it in between.
func TestCheckWhileTailFilesAreRemoved(t *testing.T) {
	var collecting atomic.Pointer[DB]
	var checked atomic.Bool
	disk := vfs.NewFault(vfs.NewMem(), func(op vfs.Op) error {
		db := collecting.Load()
		if db != nil && op.Kind == vfs.OpRemove && strings.HasSuffix(op.Name, ".tail") && !checked.Swap(true) {
			if err := db.Check(); err != nil {
				t.Error(err)
			}
		}
		return nil
	})
	db := coldDB(t, "d", coldOptions(disk, newMemoryStore(t)))
	defer mustClose(t, db)
	moveAll(t, db)
	rewriteCold(t, db)
	collecting.Store(db)
	if err := db.tiering.reconcile(t.Context(), db.age()+2*seconds(later)); err != nil {
		t.Fatal(err)
	}
	if !checked.Load() {
		t.Error("no tail file was removed")
	}
	if err := db.Check(); err != nil {
		t.Error(err)
	}
}
