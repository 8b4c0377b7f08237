package lsm

import (
	"errors"
	"math/rand/v2"
	"testing"

	"kvd/lsm/vfs"
)

// The disk number survives every power loss. Neither a copy of the database nor a database that
// replaces it has the same number.
func TestDiskNumber(t *testing.T) {
	mem := vfs.NewMem()
	numberOf := func(disk vfs.FS, dir string) uint64 {
		t.Helper()
		db := mustOpen(t, dir, tinyOptions(disk))
		defer mustClose(t, db)
		n, err := db.Hooks().DiskNumber()
		if err != nil || n == 0 {
			t.Errorf("%s: %d, %v", dir, n, err)
		}
		return n
	}
	isDrawing, moments := false, 0
	fsys := vfs.NewFault(mem, func(o vfs.Op) error {
		if isDrawing && o.Kind.Writes() {
			moments++
			for _, mode := range vfs.CrashModes {
				numberOf(mem.Crash(rand.New(rand.NewPCG(uint64(moments), 1)), mode), "d")
			}
		}
		return nil
	})
	db := mustOpen(t, "d", tinyOptions(fsys))
	check(t, db.Put([]byte("k"), []byte("v"), Sync))
	isDrawing = true
	number, err := db.Hooks().DiskNumber()
	isDrawing = false
	if err != nil || moments < 5 {
		t.Fatalf("%d moments, %v", moments, err)
	}
	for _, mode := range vfs.CrashModes {
		if n := numberOf(mem.Crash(rand.New(rand.NewPCG(1, 1)), mode), "d"); n != number {
			t.Errorf("%v: %x has become %x", mode, number, n)
		}
	}
	mustClose(t, db)

	r, err := Salvage(t.Context(), mem, "d", "saved", SalvageOptions{New: tinyOptions(nil)})
	if err != nil || len(r.Notes) > 0 {
		t.Errorf("%+v, %v", r, err)
	}
	if v, err := Verify(mem, "d", nil); err != nil || len(v.Damages)+len(v.Leftovers) > 0 {
		t.Errorf("%+v, %v", v, err)
	}
	// After these: the log that a checkpoint ends may still be there when the database is closed.
	db = mustOpen(t, "d", tinyOptions(mem))
	check(t, db.Checkpoint("copy"), db.Check())
	mustClose(t, db)
	for _, dir := range []string{"copy", "saved"} {
		if names, err := mem.List(dir); err != nil || numberOf(mem, dir) == number {
			t.Errorf("%s has the number of the disk: %v, %v", dir, names, err)
		}
	}
	text, err := mem.ReadFile("d/disk")
	check(t, err, mem.MkdirAll("next"), mem.WriteFile("next/disk", text))
	if n := numberOf(mem, "next"); n == number {
		t.Error("a database has the number of the one whose place it took")
	}
}

func TestDiskNumberOfOthers(t *testing.T) {
	for text, isKept := range map[string]bool{"": false, "an image": true, "kvd-disk 12": false} {
		mem := vfs.NewMem()
		check(t, mem.MkdirAll("d"), mem.WriteFile("d/disk", []byte(text)))
		db := mustOpen(t, "d", tinyOptions(mem))
		_, err := db.Hooks().DiskNumber()
		now, readErr := mem.ReadFile("d/disk")
		if errors.Is(err, ErrFormat) != isKept || (string(now) == text) != isKept || readErr != nil {
			t.Errorf("%q: %v, and it is %q, %v", text, err, now, readErr)
		}
		mustClose(t, db)
	}
	mem := vfs.NewMem()
	mustClose(t, mustOpen(t, "d", tinyOptions(mem)))
	o := tinyOptions(mem)
	o.ReadOnly = true
	db := mustOpen(t, "d", o)
	if _, err := db.Hooks().DiskNumber(); !errors.Is(err, ErrReadOnly) {
		t.Errorf("read only: %v", err)
	}
	mustClose(t, db)
	if _, err := db.Hooks().DiskNumber(); !errors.Is(err, ErrClosed) {
		t.Errorf("closed: %v", err)
	}
}
