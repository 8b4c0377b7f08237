package lsm

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

func TestReserveWorksOnFullDisk(t *testing.T) {
	t.Parallel()
	open := func(fsys vfs.FS) *DB {
		db, err := Open("db", Options{FS: fsys})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = db.Close() })
		return db
	}
	expect := func(db *DB, want []byte) {
		t.Helper()
		if got, err := db.Hooks().Reserve().Read(); err != nil || !bytes.Equal(got, want) {
			t.Fatalf("read %d bytes (%v), want %d", len(got), err, len(want))
		}
	}
	mem := vfs.NewMem()
	db := open(mem)
	if _, err := db.Hooks().DiskNumber(); err != nil {
		t.Fatal(err)
	}
	if err := db.Hooks().Reserve().Allocate(8 << 10); err != nil {
		t.Fatal(err)
	}
	expect(db, nil)
	mem.SetCapacity(mem.UsedBytes())
	var record []byte
	for i := range 3 {
		record = bytes.Repeat([]byte{byte(i)}, 8<<10>>i)
		if err := db.Hooks().Reserve().Write(record); err != nil {
			t.Fatal(err)
		}
	}
	if err := db.Hooks().Reserve().Write(make([]byte, 1<<20)); err == nil {
		t.Error("a record larger than the reserve was written to a full disk")
	}
	crashed := func() *vfs.Mem {
		after := mem.Crash(rand.New(rand.NewPCG(1, 1)), vfs.Garbage)
		after.SetCapacity(1 << 30)
		return after
	}
	expect(open(crashed()), record)
	copied := crashed()
	if err := copied.Remove("db/" + datadir.DiskName); err != nil {
		t.Fatal(err)
	}
	expect(open(copied), nil)
}

func FuzzDecodeReserved(f *testing.F) {
	f.Add(make([]byte, reserveHeadBytes+reserveSumBytes))
	f.Fuzz(func(t *testing.T, b []byte) {
		if r := decodeReserved(b); len(r.record) > len(b) {
			t.Errorf("a record of %d bytes in a file of %d", len(r.record), len(b))
		}
	})
}
