package lsm

import (
	"fmt"
	"os"
	"runtime/debug"
	"strings"
	"sync"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
)

func anonymousBytes(t *testing.T) (n int64) {
	debug.FreeOSMemory()
	status, _ := os.ReadFile("/proc/self/status")
	_, rest, _ := strings.Cut(string(status), "RssAnon:")
	if _, err := fmt.Sscan(rest, &n); err != nil {
		t.Skip("this system does not report resident memory")
	}
	return n << 10
}

func TestSmallDatabaseTakesLittleMemory(t *testing.T) {
	testform.SkipRace(t, "the detector has memory of its own")
	const databases = 6
	before := anonymousBytes(t)
	for range databases {
		db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
		defer mustClose(t, db)
		for i := range 2000 {
			check(t, db.Put(creditKey(i), nil, NoSync))
		}
	}
	if n := (anonymousBytes(t) - before) / databases; n > 2<<20 {
		t.Errorf("each database takes %d bytes", n)
	}
}

func TestPreallocationGrowsWithTheLog(t *testing.T) {
	db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
	defer mustClose(t, db)
	extensions, previous := 0, uint64(0)
	for range 4000 {
		check(t, db.Put([]byte("key"), make([]byte, 1000), Sync))
		m := db.wal.Load().Metrics()
		if m.Padding > 3*m.Bytes+16<<10 {
			t.Fatalf("%d bytes of padding for %d bytes of records", m.Padding, m.Bytes)
		}
		if m.Padding > previous+4096 {
			extensions++
		}
		previous = m.Padding
	}
	if extensions < 4 || extensions > 12 {
		t.Errorf("the log was extended %d times", extensions)
	}
}

func TestWritesStayVisibleWhileTheIndexGrows(t *testing.T) {
	db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
	defer mustClose(t, db)
	const writers, each = 4, 10_000
	var group sync.WaitGroup
	for w := range writers {
		group.Go(func() {
			for i := range each {
				if err := db.Put(creditKey(w*each+i), nil, NoSync); err != nil {
					t.Error(err)
				}
				for _, key := range [][]byte{creditKey(w*each + i), creditKey(w*each + i/2)} {
					if has, err := db.Has(key); !has {
						t.Errorf("%s is missing: %v", key, err)
						return
					}
				}
			}
		})
	}
	group.Wait()
}
