package lsm

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

func withoutLinks(disk vfs.FS, refusal error) vfs.FS {
	return vfs.NewFault(disk, func(op vfs.Op) error {
		if op.Kind == vfs.OpLink {
			return &os.LinkError{Op: "link", Old: op.Name, New: op.NewName, Err: refusal}
		}
		return nil
	})
}

func isCopyOfTable(op vfs.Op) bool {
	kind, _ := datadir.ParseName(strings.TrimPrefix(op.Name, "/copy/"))
	return kind == datadir.FileTable
}

func TestCheckpointWithoutLinks(t *testing.T) {
	for _, refusal := range []error{syscall.EXDEV, syscall.EPERM, syscall.ENOTSUP, syscall.EMLINK} {
		synctest.Test(t, func(t *testing.T) {
			disk := vfs.NewMem()
			db := recycledDB(t, withoutLinks(disk, refusal))
			defer mustClose(t, db)
			if err := db.Checkpoint("/copy"); err != nil {
				t.Fatal(err)
			}
			crashed := disk.Crash(nil, vfs.KeepNone)
			checkRecycled(t, crashed, "/copy")
			checkSmall(t, crashed, "/copy", 0)
		})
	}
}

// largeTableDB has one SSTable that takes two steps to copy.
func largeTableDB(t *testing.T, fsys vfs.FS) *DB {
	t.Helper()
	db := mustOpen(t, "data", Options{FS: withoutLinks(fsys, syscall.EXDEV), MemtableBytes: 8 << 20, ScrubPeriod: -1})
	var b Batch
	for i := range 2200 {
		b.Put(coldKey(i), coldValue(i))
	}
	if err := errors.Join(db.Apply(&b, NoSync), db.Flush()); err != nil {
		t.Fatal(err)
	}
	return db
}

// The hook runs inside the copy, so the test deadlocks if the copy holds a lock that these calls need.
func TestCheckpointCopyBlocksNothing(t *testing.T) {
	disk := vfs.NewMem()
	fsys, hook := hookedFS(disk)
	db := largeTableDB(t, fsys)
	defer mustClose(t, db)
	hook.Store(new(func(op vfs.Op) (err error) {
		if op.Kind != vfs.OpWriteAt || !isCopyOfTable(op) {
			return nil
		}
		hook.Store(nil)
		for i := range 7 { // more memtables than the database keeps
			err = errors.Join(err, db.Delete(coldKey(i), Sync), db.Flush())
		}
		return errors.Join(err, db.Compact(t.Context(), nil, nil))
	}))
	if err := db.Checkpoint("/copy"); err != nil || hook.Load() != nil {
		t.Fatal(err)
	}
	copied := mustOpen(t, "/copy", Options{FS: disk, ReadOnly: true})
	defer mustClose(t, copied)
	if _, err := copied.Get(coldKey(0)); err != nil {
		t.Error(err)
	}
	if err := copied.Check(); err != nil {
		t.Error(err)
	}
}

func TestFailedCheckpointCopyLeavesNothing(t *testing.T) {
	disk := vfs.NewMem()
	fsys, hook := hookedFS(disk)
	db := largeTableDB(t, fsys)
	pauseCompactions(db)
	expect := func(want error) {
		t.Helper()
		if err := db.Checkpoint("/copy"); !errors.Is(err, want) {
			t.Fatalf("got %v, want %v", err, want)
		}
		checkNoCheckpoint(t, disk)
	}
	for _, kind := range []vfs.OpKind{vfs.OpCreate, vfs.OpReadAt, vfs.OpWriteAt, vfs.OpSync, vfs.OpClose} {
		hook.Store(new(func(op vfs.Op) error {
			if op.Kind == kind && (isCopyOfTable(op) || op.Off == checkpointCopyBytes) {
				return syscall.EIO
			}
			return nil
		}))
		expect(syscall.EIO)
	}
	closed := make(chan error)
	hook.Store(new(func(op vfs.Op) error {
		if op.Kind == vfs.OpWriteAt && isCopyOfTable(op) {
			hook.Store(nil)
			go func() { closed <- db.Close() }()
			<-db.ctx.Done()
		}
		return nil
	}))
	expect(ErrClosed)
	if err := <-closed; err != nil || disk.OpenFiles() != 0 {
		t.Errorf("%d files are open after Close: %v", disk.OpenFiles(), err)
	}
}

func TestCheckpointRefusesToCopyRemoteTables(t *testing.T) {
	disk := vfs.NewMem()
	fsys, hook := hookedFS(disk)
	db := coldDB(t, "data", coldOptions(withoutLinks(fsys, syscall.EXDEV), newMemoryStore(t)))
	defer mustClose(t, db)
	moveAll(t, db)
	pauseCompactions(db)
	if err := db.Put([]byte("local"), nil, NoSync); err != nil {
		t.Fatal(err)
	}
	forbidCopies(t, hook)
	err := db.Checkpoint("/copy")
	if !errors.Is(err, syscall.EXDEV) || !strings.Contains(err.Error(), "remote SSTables require hard links") {
		t.Errorf("got %v", err)
	}
	checkNoCheckpoint(t, disk)
}

func forbidCopies(t *testing.T, hook *atomic.Pointer[func(vfs.Op) error]) {
	hook.Store(new(func(op vfs.Op) error {
		if op.Kind == vfs.OpCreate && isCopyOfTable(op) {
			t.Errorf("%s was copied", op.Name)
		}
		return nil
	}))
}

func checkNoCheckpoint(t *testing.T, disk vfs.FS) {
	t.Helper()
	if names, err := disk.List("/copy"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("left %v, %v", names, err)
	}
}

func TestCheckpointCopyLeavesFreeSpace(t *testing.T) {
	synctest.Test(t, testCheckpointCopyLeavesFreeSpace)
}

func testCheckpointCopyLeavesFreeSpace(t *testing.T) {
	disk := vfs.NewMem()
	fsys, hook := hookedFS(disk)
	db := largeTableDB(t, fsys)
	defer mustClose(t, db)
	pauseCompactions(db)
	if err := errors.Join(db.Put([]byte("second table"), nil, NoSync), db.Flush()); err != nil {
		t.Fatal(err)
	}
	synctest.Wait() // for background work that changes the disk usage
	var size int64
	s := db.acquireState()
	for _, table := range s.version.all() {
		size += int64(table.Meta.Bytes)
	}
	db.releaseState(s)
	expectRefusal := func() {
		t.Helper()
		err := db.Checkpoint("/copy")
		if !errors.Is(err, syscall.ENOSPC) || !strings.Contains(err.Error(), "margin") {
			t.Fatalf("got %v", err)
		}
		checkNoCheckpoint(t, disk)
	}

	// The copy would fit, but the margin would not.
	disk.SetCapacity(disk.UsedBytes() + size + 64<<10)
	forbidCopies(t, hook)
	expectRefusal()

	// The disk fills up after the first SSTable has been copied.
	disk.SetCapacity(64 << 20)
	hook.Store(new(func(op vfs.Op) error {
		if op.Kind == vfs.OpSync && isCopyOfTable(op) {
			disk.SetCapacity(disk.UsedBytes() + 64<<10)
		}
		return nil
	}))
	expectRefusal()

	hook.Store(nil)
	disk.SetCapacity(2 * (disk.UsedBytes() + size))
	if err := db.Checkpoint("/copy"); err != nil {
		t.Error(err)
	}
}

func TestCheckpointCopyStopsWithItsContext(t *testing.T) {
	disk := vfs.NewMem()
	fsys, hook := hookedFS(disk)
	db := largeTableDB(t, fsys)
	defer mustClose(t, db)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	writes := 0
	hook.Store(new(func(op vfs.Op) error {
		if op.Kind == vfs.OpWriteAt && isCopyOfTable(op) {
			writes++
			cancel()
		}
		return nil
	}))
	if err := db.CheckpointContext(ctx, "/copy"); !errors.Is(err, context.Canceled) || writes != 1 {
		t.Errorf("got %v after %d writes", err, writes)
	}
	checkNoCheckpoint(t, disk)
}
