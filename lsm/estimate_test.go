package lsm

import (
	"errors"
	"fmt"
	"testing"

	"kvd/lsm/vfs"
)

func TestEstimateKeys(t *testing.T) {
	db, err := Open("/db", Options{FS: vfs.NewMem(), MemtableBytes: 16 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	each := func(from, to int, do func(key []byte) error) {
		t.Helper()
		for i := from; i < to; i++ {
			if err := do(fmt.Appendf(nil, "k%06d", i)); err != nil {
				t.Fatal(err)
			}
		}
	}
	put := func(key []byte) error { return db.Put(key, []byte("v"), NoSync) }
	del := func(key []byte) error { return db.Delete(key, NoSync) }
	expect := func(when, prefix string, minimum, maximum uint64) {
		t.Helper()
		if n := db.EstimateKeys([]byte(prefix)); n < minimum || n > maximum {
			t.Errorf("%s: %d keys with prefix %q, want %d to %d", when, n, prefix, minimum, maximum)
		}
	}
	expect("empty", "", 0, 0)
	each(0, 100, put)
	each(0, 100, put)
	each(90, 100, del)
	expect("overwritten and deleted in the memtable", "k", 90, 90)
	expect("other prefix in the memtable", "j", 0, 0)
	each(0, 50_000, put)
	expect("sampled", "k", 45_000, 55_000)
	if err := db.Flush(); err != nil {
		t.Fatal(err)
	}
	expect("flushed", "k", 50_000, 50_000)
	expect("prefix before the SSTables", "j", 0, 0)
	expect("prefix after the SSTables", "l", 0, 0)
	each(0, 1000, del)
	expect("tombstones in the memtable", "", 49_000, 49_000)
	each(1000, 2000, put)
	if err := errors.Join(db.Flush(), db.Compact(t.Context(), nil, nil)); err != nil {
		t.Fatal(err)
	}
	expect("compacted", "", 49_000, 49_000)
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	expect("closed", "", 0, 0)
}
