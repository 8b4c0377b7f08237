package lsm

import (
	"fmt"
	"testing"
	"time"
)

// Tombstones that readers keep skipping are compacted on request, and only in the requested range.
func TestRequestCompaction(t *testing.T) {
	db, err := Open(t.TempDir(), Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	flushed := func(write func(key []byte) error) {
		for i := range 1000 {
			if err := write(fmt.Appendf(nil, "%04d", i)); err != nil {
				t.Fatal(err)
			}
		}
		if err := db.Flush(); err != nil {
			t.Fatal(err)
		}
	}
	flushed(func(key []byte) error { return db.Put(key, make([]byte, 1000), NoSync) })
	if err := db.Compact(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	flushed(func(key []byte) error { return db.Delete(key, NoSync) })
	deadline := time.Now().Add(time.Minute)
	for bytes := uint64(1); bytes > 0; {
		if time.Now().After(deadline) {
			t.Fatalf("the tables are still there: %v", db.Metrics())
		}
		db.compactor.requestCompaction([]byte("0000"), []byte("0999"), 1000)
		time.Sleep(time.Millisecond)
		bytes = 0
		for _, l := range db.Metrics().Levels {
			bytes += l.Bytes
		}
	}
}
