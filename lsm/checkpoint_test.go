package lsm

import (
	"errors"
	"io/fs"
	"path/filepath"
	"testing"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

// If two databases create a checkpoint in the same directory, the second is refused even if the
// first has not written anything yet.
func TestCheckpointsDoNotMix(t *testing.T) {
	for name, fsys := range map[string]vfs.FS{"os": vfs.OS, "mem": vfs.NewMem()} {
		dir := "there"
		if fsys == vfs.OS {
			dir = filepath.Join(t.TempDir(), dir)
		}
		db := mustOpen(t, dir+"-db", Options{FS: fsys})
		if err := db.Put([]byte("key"), []byte("value"), NoSync); err != nil {
			t.Fatal(err)
		}
		if err := fsys.MkdirAll(dir); err != nil {
			t.Fatal(err)
		}
		_, other, err := datadir.OpenToWrite(fsys, dir) // what a checkpoint does first
		if err != nil {
			t.Fatal(err)
		}
		if err := db.Checkpoint(dir); !errors.Is(err, vfs.ErrLocked) {
			t.Errorf("%s: beside another one: %v", name, err)
		}
		if err := other.Close(); err != nil {
			t.Fatal(err)
		}
		if err := db.Checkpoint(dir); err != nil {
			t.Errorf("%s: after one that wrote nothing: %v", name, err)
		}
		if _, err := fsys.Size(filepath.Join(dir, datadir.LockName)); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s: the lock is left behind: %v", name, err)
		}
		if err := db.Checkpoint(dir); !errors.Is(err, fs.ErrExist) {
			t.Errorf("%s: into a full directory: %v", name, err)
		}
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
		again := mustOpen(t, dir, Options{FS: fsys})
		if _, err := again.Get([]byte("key")); err != nil {
			t.Errorf("%s: the checkpoint: %v", name, err)
		}
		if err := again.Close(); err != nil {
			t.Fatal(err)
		}
	}
}
