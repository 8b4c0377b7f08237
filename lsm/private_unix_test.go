//go:build unix

package lsm

import (
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

func TestFilesWithDataArePrivate(t *testing.T) {
	root := t.TempDir()
	store, err := tier.OpenDir(root + "/objects")
	check(t, err)
	o := coldOptions(vfs.OS, store)
	db := coldDB(t, root+"/data", o)
	moveAll(t, db)
	check(t, db.Checkpoint(root+"/checkpoint"))
	mustClose(t, db)
	_, err = Salvage(t.Context(), vfs.OS, root+"/data", root+"/salvaged", SalvageOptions{New: o})
	check(t, err)
	check(t, vfs.ReplaceFile(vfs.OS, root+"/cursor", []byte("key")))

	check(t, filepath.WalkDir(root, func(name string, entry fs.DirEntry, err error) error {
		check(t, err)
		info, err := entry.Info()
		if err == nil && name != root && info.Mode().Perm()&0o077 != 0 {
			t.Errorf("%s has the mode %v", name, info.Mode())
		}
		return err
	}))
}

func TestStoreAndReplaceFileKeepOtherPeoplesFiles(t *testing.T) {
	root := t.TempDir()
	store, err := tier.OpenDir(root)
	check(t, err)
	check(t, os.Mkdir(root+"/folder", 0o700))
	check(t, os.Symlink("elsewhere", root+"/link"))
	check(t, os.WriteFile(root+"/cursor.new", nil, 0o600))
	check(t, os.WriteFile(root+"/object.part1", nil, 0o600))

	_ = store.Delete(t.Context(), "folder")
	_ = store.Delete(t.Context(), "link")
	check(t, store.Put(t.Context(), "object", strings.NewReader("x"), 1))
	check(t, vfs.ReplaceFile(vfs.OS, root+"/cursor", nil))
	for _, base := range []string{"folder", "link", "cursor.new", "object.part1"} {
		if _, err := os.Lstat(filepath.Join(root, base)); err != nil {
			t.Error(err)
		}
	}
}
