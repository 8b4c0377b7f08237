package lsm

import (
	"bytes"
	"math/rand/v2"
	"runtime"
	"testing"

	"kvd/lsm/vfs"
)

func TestGetAtMostStopsBeforeItAllocates(t *testing.T) {
	const size, limit = 2 << 20, 64 << 10
	random := make([]byte, size)
	rand.NewChaCha8([32]byte{}).Read(random)
	for name, want := range map[string][]byte{"compressed": make([]byte, size), "raw": random} {
		db, err := Open("/db", Options{FS: vfs.NewMem()})
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		pauseCompactions(db) // their allocations would count
		if err := db.Put([]byte("k"), want, Sync); err != nil {
			t.Fatal(err)
		}
		for _, place := range []string{"memtable", "SSTable", "block cache"} {
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			_, err := db.Hooks().GetAtMost(nil, []byte("k"), limit)
			_, done, _ := db.Hooks().TryGetAtMost(nil, []byte("k"), limit)
			runtime.ReadMemStats(&after)
			large, isLarge := err.(*LimitError)
			if allocated := after.TotalAlloc - before.TotalAlloc; !isLarge || done || allocated > size/2 {
				t.Fatalf("%s value in the %s: %v, done %v, %d bytes allocated", name, place, err, done, allocated)
			}
			if got, err := db.Hooks().GetAtMost(nil, []byte("k"), large.Bytes); err != nil || !bytes.Equal(got, want) {
				t.Fatalf("%s value in the %s, with the reported limit: %v", name, place, err)
			}
			if err := db.Flush(); err != nil {
				t.Fatal(err)
			}
		}
	}
}
