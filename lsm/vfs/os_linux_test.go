package vfs

import (
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

func TestIsLastReferenceNeedsNoNameAndNoOtherReader(t *testing.T) {
	dir := t.TempDir()
	var volume unix.Statfs_t
	if unix.Statfs(dir, &volume) != nil || volume.Type != unix.EXT4_SUPER_MAGIC {
		t.Skip("the temporary directory is not on ext4")
	}
	name := filepath.Join(dir, "file")
	f, err := OS.Create(name)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	expect := func(state string, err error, want bool) {
		t.Helper()
		if got := IsLastReference(f); got != want || err != nil {
			t.Fatalf("%s: %v, %v", state, got, err)
		}
	}
	expect("linked", nil, false)
	reader, err := os.Open(name)
	expect("linked and open elsewhere", err, false)
	expect("open elsewhere", os.Remove(name), false)
	expect("neither", reader.Close(), true)
}
