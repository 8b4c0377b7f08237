package lsm

import (
	"testing"

	"kvd/lsm/vfs"
)

func TestFlushKeepsVersionsThatASnapshotSees(t *testing.T) {
	db := mustOpen(t, "d", tinyOptions(vfs.NewMem()))
	defer mustClose(t, db)
	writesBetween(0, 3, "old").apply(t, db, NoSync)
	snap := db.NewSnapshot()
	defer snap.Close()
	want := drainPairs(t, snap.NewIter(IterOptions{}))
	writesBetween(0, 3, "new").apply(t, db, NoSync)
	check(t, db.Flush())
	checkGets(t, snap.Get, want, 3)
}
