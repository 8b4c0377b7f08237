package lsm

import (
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"kvd/lsm/vfs"
)

func TestRemoteTablesObeyIndexBytes(t *testing.T) {
	store := newMemoryStore(t)
	o := coldOptions(vfs.NewMem(), store)
	o.IndexBytes = 4 << 10 // the SSTables would need about 10 KiB
	db := coldDB(t, "d", o)
	moveAll(t, db)
	mustClose(t, db)
	db = mustOpen(t, "d", o)
	defer mustClose(t, db)
	store.count()
	var readers sync.WaitGroup
	for range 4 {
		readers.Go(func() {
			for i := 1; i < 4000; i += 100 {
				if _, err := db.Get(coldKey(i)); err != ErrNotFound {
					t.Errorf("key %d: %v", i, err)
				}
			}
		})
	}
	readers.Wait()
	if n := store.count(); n > 8 {
		t.Errorf("%d requests for keys that do not exist", n)
	}
	checkCold(t, db)
	if n := db.Metrics().Cache.PinnedBytes; n == 0 || n > o.IndexBytes {
		t.Errorf("filters and indexes take %d bytes", n)
	}
}

// Each fault occurs before the first use of the SSTable, or after it.
func TestFailedPageNamesItsFile(t *testing.T) {
	for i := range 4 {
		isRemote, isUsed := i&1 != 0, i&2 != 0
		t.Run(fmt.Sprintf("remote=%v,used=%v", isRemote, isUsed), func(t *testing.T) {
			var isUnreadable atomic.Bool
			disk := vfs.NewMem()
			o := coldOptions(vfs.NewFault(disk, func(op vfs.Op) error {
				if op.Kind == vfs.OpReadAt && isUnreadable.Load() {
					return &fs.PathError{Op: "read", Path: op.Name, Err: syscall.EIO}
				}
				return nil
			}), newMemoryStore(t))
			o.IndexBytes, o.CacheBytes = -1, -1
			db := coldDB(t, "d", o)
			defer mustClose(t, db)
			if isRemote {
				moveAll(t, db)
			}
			tables := db.tablesWhere(func(*table) bool { return true })
			for i, fault := range []string{"corrupt filter", "corrupt index", "unreadable"} {
				victim := tables[i]
				r, err := victim.openReader()
				check(t, err)
				p := r.Properties()
				if isUsed {
					_, err := db.Get(p.Smallest.User)
					check(t, err)
				}
				at := int64(p.DataBytes+63)/64*64 - (int64(p.Bytes) - victim.fileBytes())
				switch fault {
				case "corrupt filter":
					check(t, disk.FlipByte(victim.name, at, 1))
				case "corrupt index":
					check(t, disk.FlipByte(victim.name, at+int64(p.FilterKeys*10+511)/512*64+32, 1))
				default:
					isUnreadable.Store(true)
				}
				_, err = db.Get(p.Smallest.User)
				isUnreadable.Store(false)
				if err == nil || errors.Is(err, ErrNotFound) || !strings.Contains(err.Error(), victim.name) {
					t.Errorf("%s in %s: %v", fault, victim.name, err)
				}
			}
		})
	}
}
