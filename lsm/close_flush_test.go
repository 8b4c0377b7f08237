package lsm

import (
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
)

// putLargeValues writes n values of 100 kB without a sync, and returns them.
func putLargeValues(t *testing.T, db *DB, n int) map[string]string {
	model, value := map[string]string{}, strings.Repeat("v", 100_000)
	for i := range n {
		model[string(coldKey(i))] = value
		check(t, db.Put(coldKey(i), []byte(value), NoSync))
	}
	return model
}

func TestCloseFlushesOnlyALargeMemtable(t *testing.T) {
	for pairs, wantReplayed := range map[int]uint64{30: 30, 50: 0} {
		disk := vfs.NewMem()
		db := mustOpen(t, "d", Options{FS: disk})
		model := putLargeValues(t, db, pairs)
		mustClose(t, db)
		db = mustOpen(t, "d", Options{FS: disk, ReadOnly: true})
		if n := uint64(pairs) - uint64(entriesInTree(db)); n != wantReplayed {
			t.Errorf("Open has replayed %d of %d pairs", n, pairs)
		}
		checkPairs(t, db, model)
		mustClose(t, db)
	}
}

// From each file operation of Close on, the disk is full or broken, and it then loses power.
func TestFailedFlushDoesNotFailClose(t *testing.T) {
	testform.Slow(t)
	for _, fault := range []error{syscall.ENOSPC, syscall.EIO} {
		for first, isReached := int64(0), true; isReached; first++ {
			var left atomic.Int64
			left.Store(1 << 40)
			disk := vfs.NewMem()
			db := mustOpen(t, "d", Options{FS: vfs.NewFault(disk, func(op vfs.Op) error {
				switch op.Kind {
				case vfs.OpCreate, vfs.OpWriteAt, vfs.OpSync, vfs.OpSyncDir, vfs.OpRename:
					if left.Add(-1) < 0 {
						return fault
					}
				}
				return nil
			})})
			model := putLargeValues(t, db, 50)
			check(t, db.Apply(new(Batch), Sync))
			left.Store(first)
			if err := db.Close(); err != nil {
				t.Errorf("%v from operation %d: %v", fault, first, err)
			}
			isReached = left.Load() < 0
			db = mustOpen(t, "d", Options{FS: disk.Crash(rand.New(rand.NewPCG(uint64(first), 0)), vfs.KeepNone)})
			checkPairs(t, db, model)
			mustClose(t, db)
		}
	}
}

func TestCloseReportsAnEarlierFailureBesideALargeMemtable(t *testing.T) {
	var isBroken atomic.Bool
	db := mustOpen(t, "d", Options{FS: vfs.NewFault(vfs.NewMem(), func(op vfs.Op) error {
		if op.Kind == vfs.OpCreate && strings.HasSuffix(op.Name, ".sst") && isBroken.Load() {
			return syscall.EIO
		}
		return nil
	})})
	putLargeValues(t, db, 50)
	isBroken.Store(true)
	if db.Flush() == nil || db.Close() == nil {
		t.Error("Flush or Close has not reported the failure")
	}
}

func TestCloseReportsALargeMemtableThatItCannotSync(t *testing.T) {
	var isBroken atomic.Bool
	db := mustOpen(t, "d", Options{FS: vfs.NewFault(vfs.NewMem(), func(op vfs.Op) error {
		if op.Kind == vfs.OpSync && isBroken.Load() {
			return syscall.EIO
		}
		return nil
	})})
	putLargeValues(t, db, 50)
	isBroken.Store(true)
	if db.Close() == nil {
		t.Error("Close has succeeded, although the writes are not durable")
	}
}
