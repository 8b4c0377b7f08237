package lsm

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

// placeRounds writes, flushes and compacts, so that every kind of file is made anew.
func placeRounds(t *testing.T, db *DB, name string, rounds int) {
	t.Helper()
	for round := range rounds {
		for i := range 50 {
			d := NoSync
			if i%25 == 0 {
				d = Sync
			}
			check(t, db.Put(fmt.Appendf(nil, "%s/%d/%02d", name, round, i), []byte("v"), d))
		}
		check(t, db.Flush(), db.Compact(t.Context(), nil, nil))
	}
}

func placeCount(t *testing.T, dir string) int {
	t.Helper()
	db := mustOpen(t, dir, tinyOptions(vfs.OS))
	defer mustClose(t, db)
	it, n := db.NewIter(IterOptions{}), 0
	for range it.All() {
		n++
	}
	if err := errors.Join(it.Close(), db.Check()); err != nil {
		t.Fatalf("%s: %v", dir, err)
	}
	return n
}

// filesBelow returns every file below dir.
func filesBelow(t *testing.T, dir string) map[string]string {
	t.Helper()
	all := map[string]string{}
	err := filepath.WalkDir(dir, func(name string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		data, err := os.ReadFile(name)
		all[name] = string(data)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return all
}

// A database keeps using its directory even if its path comes to refer to another database.
func TestDatabaseStaysWhereItWasOpened(t *testing.T) {
	for _, c := range []struct {
		name  string
		open  string            // the path it is opened by, from home
		moved func(root string) // what happens then; other/data is another database
		at    string            // where it is afterwards
		other string            // and where the other one
	}{
		{"the working directory changes", "data", func(root string) {
			check(t, os.Chdir(root+"/other"))
		}, "home/data", "other/data"},
		{"the working directory changes, of a database in it", ".", func(root string) {
			check(t, os.Chdir(root+"/other/data"))
		}, "home", "other/data"},
		{"a symbolic link leads elsewhere", "../link/data", func(root string) {
			check(t, os.Remove(root+"/link"), os.Symlink("other", root+"/link"))
		}, "home/data", "other/data"},
		{"the directory is renamed and another one takes its place", "../home/data", func(root string) {
			check(t, os.Rename(root+"/home/data", root+"/old"), os.Rename(root+"/other/data", root+"/home/data"))
		}, "old", "home/data"},
		{"a parent is renamed and another one takes its place", "../home/data", func(root string) {
			check(t, os.Rename(root+"/home", root+"/old"), os.Symlink("other", root+"/home"))
		}, "old/data", "other/data"},
	} {
		t.Run(c.name, func(t *testing.T) {
			if strings.Contains(c.name, "renamed") {
				testform.SkipWindows(t, "the directory of an open database cannot be renamed")
			}
			root := t.TempDir()
			check(t, os.Mkdir(root+"/home", 0o755), os.Mkdir(root+"/other", 0o755))
			if testform.HasSymlinks(t) {
				check(t, os.Symlink("home", root+"/link"))
			} else if strings.Contains(c.open, "link") {
				t.Skip("symbolic links are not available")
			}
			other := mustOpen(t, root+"/other/data", tinyOptions(vfs.OS))
			placeRounds(t, other, "other", 2)
			mustClose(t, other)

			t.Chdir(root + "/home")
			db := mustOpen(t, c.open, tinyOptions(vfs.OS))
			placeRounds(t, db, "before", 1)
			c.moved(root)
			theirs := filesBelow(t, root+"/"+c.other)
			placeRounds(t, db, "after", 2)
			check(t, db.Checkpoint(root+"/copy"), db.Check())
			if r, err := db.Scrub(t.Context()); err != nil || r.Found > 0 {
				t.Errorf("scrub: %+v, %v", r, err)
			}
			mustClose(t, db)
			if !maps.Equal(theirs, filesBelow(t, root+"/"+c.other)) {
				t.Error("the other database has changed")
			}
			for dir, want := range map[string]int{c.at: 150, "copy": 150, c.other: 100} {
				if n := placeCount(t, filepath.Join(root, dir)); n != want {
					t.Errorf("%s has %d pairs, not %d", dir, n, want)
				}
			}
		})
	}
}

// Writes are rejected once the files of the database have been removed.
func TestRemovedDatabaseRefusesWrites(t *testing.T) {
	for _, again := range []bool{false, true} {
		dir := t.TempDir() + "/data"
		db := mustOpen(t, dir, tinyOptions(vfs.OS))
		placeRounds(t, db, "before", 1)
		check(t, os.RemoveAll(dir))
		if again {
			check(t, os.Mkdir(dir, 0o755))
		}
		err := db.Put([]byte("k"), []byte("v"), Sync)
		if !errors.Is(err, ErrReadOnly) && !errors.Is(err, ErrInDoubt) {
			t.Errorf("a write to a removed database: %v", err)
		}
		if err := db.Put([]byte("k"), []byte("v"), Sync); !errors.Is(err, ErrReadOnly) {
			t.Errorf("the next write: %v", err)
		}
		if err := db.Close(); err == nil {
			t.Error("closed without a word")
		}
		if names, err := os.ReadDir(dir); len(names) > 0 {
			t.Errorf("what took the place of the directory holds %v, %v", names, err)
		}
	}
}

func check(t testing.TB, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// Removing the lock file does not allow a second Open of a database that is in use.
func TestRemovedLockFileUnlocksNothing(t *testing.T) {
	dir := t.TempDir()
	db := mustOpen(t, dir, tinyOptions(vfs.OS))
	check(t, os.Remove(dir+"/"+datadir.LockName))
	if second, err := Open(dir, tinyOptions(vfs.OS)); !errors.Is(err, ErrLocked) {
		t.Errorf("opened twice: %v, %v", second, err)
	}
	mustClose(t, db)
	mustClose(t, mustOpen(t, dir, tinyOptions(vfs.OS)))
}
