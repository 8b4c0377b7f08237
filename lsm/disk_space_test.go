package lsm

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/wal"
)

const (
	spacePairs    = 40
	spacePrewrite = 64 << 10
	twoPages      = 2 * wal.HeaderBytes // a header and one page of frames
)

func spaceOptions(fsys vfs.FS) Options {
	return Options{FS: fsys, MemtableBytes: 4 * spacePrewrite, ScrubPeriod: -1}
}

func spaceValue(i int) string { return strings.Repeat(fmt.Sprint(i%10), 40_000) }

// recycledDB returns a database whose current, ready and spare WAL segments are recycled files. The
// key "last" is only in the WAL.
func recycledDB(t *testing.T, fsys vfs.FS) *DB {
	t.Helper()
	db := mustOpen(t, "data", spaceOptions(fsys))
	pauseCompactions(db)
	for i := range spacePairs {
		err := db.Put(coldKey(i), []byte(spaceValue(i)), NoSync)
		if err == nil && i%5 == 4 {
			err = db.Flush()
			synctest.Wait() // until the segment is retired
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	if err := db.Put([]byte("last"), []byte("value"), Sync); err != nil {
		t.Fatal(err)
	}
	if n, bytes := spaceOf(t, fsys, "data", datadir.FileLog); n < 3 || bytes < int64(n)*200_000 {
		t.Fatalf("%d WAL segments of %d bytes are not all recycled", n, bytes)
	}
	return db
}

// spaceOf returns the number and total size of the files of one kind.
func spaceOf(t *testing.T, fsys vfs.FS, dir string, kind datadir.FileKind) (n int, bytes int64) {
	t.Helper()
	names, err := fsys.List(dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, base := range names {
		if k, _ := datadir.ParseName(base); k == kind {
			size, err := fsys.Size(filepath.Join(dir, base))
			if err != nil {
				t.Fatal(err)
			}
			n, bytes = n+1, bytes+size
		}
	}
	return n, bytes
}

// checkRecycled opens dir and checks that it has the contents of recycledDB.
func checkRecycled(t *testing.T, fsys vfs.FS, dir string, more ...string) {
	t.Helper()
	o := spaceOptions(fsys)
	o.ReadOnly, o.CacheBytes = true, -1
	db := mustOpen(t, dir, o)
	defer mustClose(t, db)
	for _, key := range append(more, "last") {
		if got, err := db.Get([]byte(key)); err != nil || string(got) != "value" {
			t.Errorf("%s is %q, %v", key, got, err)
		}
	}
	for _, i := range []int{0, spacePairs - 1} {
		if got, err := db.Get(coldKey(i)); err != nil || string(got) != spaceValue(i) {
			t.Errorf("key %d has %d bytes, %v", i, len(got), err)
		}
	}
}

func checkSmall(t *testing.T, fsys vfs.FS, dir string, segments int) {
	t.Helper()
	if n, bytes := spaceOf(t, fsys, dir, datadir.FileLog); n != segments || bytes != int64(n)*twoPages {
		t.Errorf("%d WAL segments of %d bytes, want %d of two pages each", n, bytes, segments)
	}
	if n, bytes := spaceOf(t, fsys, dir, datadir.FileManifest); n != 1 || bytes != twoPages {
		t.Errorf("%d manifests of %d bytes, want one of two pages", n, bytes)
	}
}

// hookedFS returns a file system that calls the function in hook, if there is one, before each operation.
func hookedFS(disk vfs.FS) (_ vfs.FS, hook *atomic.Pointer[func(vfs.Op) error]) {
	hook = new(atomic.Pointer[func(vfs.Op) error])
	return vfs.NewFault(disk, func(op vfs.Op) error {
		if f := hook.Load(); f != nil {
			return (*f)(op)
		}
		return nil
	}), hook
}

func TestClosedDatabaseIsSmall(t *testing.T) {
	for _, isFull := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			disk := vfs.NewMem()
			db := recycledDB(t, disk)
			if isFull {
				disk.SetCapacity(disk.UsedBytes())
			}
			mustClose(t, db)
			checkSmall(t, disk, "data", 1)
			checkRecycled(t, disk, "data")

			// The manifest still proves where the WAL must end.
			nums, _ := datadir.ListFiles(disk, "data", datadir.FileLog)
			name := datadir.LogName("data", nums[0])
			data, _ := disk.ReadFile(name)
			for _, corruption := range []func() error{
				func() error { return disk.WriteFile(name, data[:wal.HeaderBytes]) },
				func() error { return disk.Remove(name) },
			} {
				if err := corruption(); err != nil {
					t.Fatal(err)
				}
				if _, err := Open("data", spaceOptions(disk)); !errors.As(err, new(*CorruptError)) {
					t.Errorf("Open without the end of the WAL: %v", err)
				}
			}
		})
	}
}

// Close keeps the segments of memtables that are not flushed, and truncates those too.
func TestCloseTruncatesUnflushedSegments(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := vfs.NewMem()
		fsys, hook := hookedFS(disk)
		db := recycledDB(t, fsys)
		hook.Store(new(func(op vfs.Op) error {
			kind, _ := datadir.ParseName(filepath.Base(op.Name))
			if op.Kind == vfs.OpCreate && kind == datadir.FileTable {
				return syscall.ENOSPC
			}
			return nil
		}))
		if err := db.Flush(); err == nil {
			t.Fatal("Flush succeeded on a full disk")
		}
		if err := db.Close(); !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("Close: %v", err)
		}
		checkSmall(t, disk, "data", 2)
		checkRecycled(t, disk, "data")
	})
}

// Padding must not take the space that CURRENT and the records need.
func TestOpenWithLessSpaceThanThePadding(t *testing.T) {
	disk := vfs.NewMem()
	disk.SetCapacity(100 << 10)
	for range 3 {
		db := mustOpen(t, "data", Options{FS: disk})
		if err := db.Put([]byte("key"), []byte("value"), Sync); err != nil {
			t.Fatal(err)
		}
		mustClose(t, db)
	}
}

func TestCrashWhileReleasingSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk, r := vfs.NewMem(), rand.New(rand.NewPCG(1, 2))
		fsys, hook := hookedFS(disk)
		db := recycledDB(t, fsys)
		modes := vfs.CrashModes[:]
		if faultShare < 0.1 { // under the race detector
			modes = []vfs.CrashMode{vfs.Random}
		}
		// The cleaner closes obsolete files while Close writes the WAL. The hook waits for timers,
		// and a goroutine that waits for a mutex would stop the clock of the bubble.
		lock := make(chan struct{}, 1)
		var acknowledged []string
		truncations, version := 0, uint64(0)
		crash := func(op vfs.Op) error {
			lock <- struct{}{}
			defer func() { <-lock }()
			if op.Kind == vfs.OpTruncate {
				truncations++
			}
			if version != disk.Version() {
				version = disk.Version()
				for _, mode := range modes {
					checkRecycled(t, disk.Crash(r, mode), "data", acknowledged...)
				}
			}
			return nil
		}
		hook.Store(&crash)
		if err := errors.Join(db.segments.Trim(), db.wal.Load().Trim()); err != nil {
			t.Fatal(err)
		}
		check(t, db.Delete(make([]byte, twoPages/2), NoSync)) // so that the sync extends the segment again
		if err := db.Put([]byte("after"), []byte("value"), Sync); err != nil {
			t.Fatal(err)
		}
		lock <- struct{}{}
		acknowledged = []string{"after"}
		<-lock
		mustClose(t, db)
		if truncations < 4 { // a ready segment, the current one twice, and the manifest
			t.Errorf("%d truncations", truncations)
		}
	})
}

// A copy made with "cp -al" shares every file with the closed database.
func TestCloseDoesNotChangeLinkedFiles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := vfs.NewMem()
		db := recycledDB(t, disk)
		crashed := disk.Crash(nil, vfs.KeepAll) // its files are still padded
		mustClose(t, db)
		names, _ := crashed.List("data")
		before := map[string]string{}
		for _, base := range names {
			data, err := crashed.ReadFile("data/" + base)
			if err := errors.Join(err, crashed.Link("data/"+base, base)); err != nil {
				t.Fatal(err)
			}
			before[base] = string(data)
		}
		mustClose(t, mustOpen(t, "data", spaceOptions(crashed)))
		checkSmall(t, crashed, "data", 1)
		for base, want := range before {
			if got, err := crashed.ReadFile(base); err != nil || string(got) != want {
				t.Errorf("%s has changed: %d bytes instead of %d, %v", base, len(got), len(want), err)
			}
		}
	})
}

func TestIdleDatabaseReleasesRecycledSegments(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := vfs.NewMem()
		db := recycledDB(t, disk)
		_, recycled := spaceOf(t, disk, "data", datadir.FileLog)
		for range 2 * trimAfter / (writeIdleAfter / 2) {
			time.Sleep(writeIdleAfter / 2)
			synctest.Wait()
			if err := db.Put([]byte("busy"), []byte("value"), Sync); err != nil {
				t.Fatal(err)
			}
		}
		if _, bytes := spaceOf(t, disk, "data", datadir.FileLog); bytes != recycled {
			t.Errorf("the WAL shrank from %d to %d bytes during writes", recycled, bytes)
		}
		time.Sleep(2 * trimAfter)
		synctest.Wait()
		if _, bytes := spaceOf(t, disk, "data", datadir.FileLog); bytes > spacePrewrite+twoPages {
			t.Errorf("the idle WAL has %d bytes", bytes)
		}
		if err := errors.Join(db.Check(), db.Flush(), db.Put([]byte("after"), []byte("value"), Sync)); err != nil {
			t.Fatal(err)
		}
		checkRecycled(t, disk.Crash(nil, vfs.KeepNone), "data", "busy", "after")
		mustClose(t, db)
	})
}

func TestScrubOfSegmentThatIsTrimmed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fsys, hook := hookedFS(vfs.NewMem())
		db := recycledDB(t, fsys)
		defer mustClose(t, db)
		if err := db.Put([]byte("large"), make([]byte, 20_000), Sync); err != nil {
			t.Fatal(err)
		}
		hook.Store(new(func(op vfs.Op) error {
			kind, _ := datadir.ParseName(filepath.Base(op.Name))
			if op.Kind != vfs.OpReadAt || kind != datadir.FileLog {
				return nil
			}
			hook.Store(nil)
			return db.wal.Load().Trim()
		}))
		if report, err := db.Scrub(t.Context()); err != nil || len(report.Damages) > 0 || hook.Load() != nil {
			t.Errorf("%+v, %v", report, err)
		}
	})
}

// removeHookFS calls a function before it deletes an SSTable.
type removeHookFS struct {
	*vfs.Mem
	before func()
}

func (f removeHookFS) Remove(name string) error {
	if strings.HasSuffix(name, ".sst") {
		f.before()
	}
	return f.Mem.Remove(name)
}

func TestSSTableCountsAsObsoleteUntilItIsDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var db *DB
		var deleted atomic.Int32
		fsys := removeHookFS{vfs.NewMem(), func() {
			deleted.Add(1)
			if db.disk.Measure().Obsolete == 0 {
				t.Error("an SSTable is neither obsolete nor deleted")
			}
		}}
		fsys.SetCapacity(50 << 20)
		db = mustOpen(t, "data", spaceOptions(fsys))
		defer mustClose(t, db)
		for i := range 2 {
			check(t, db.Put(coldKey(0), []byte(spaceValue(i)), NoSync), db.Flush())
		}
		check(t, db.Compact(t.Context(), nil, nil))
		awaitRest(db)
		if obsolete := db.disk.Measure().Obsolete; deleted.Load() < 2 || obsolete != 0 {
			t.Errorf("%d SSTables were deleted, and %d bytes are obsolete", deleted.Load(), obsolete)
		}
	})
}
