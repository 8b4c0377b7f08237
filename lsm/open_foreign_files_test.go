package lsm

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

func TestForeignDirectories(t *testing.T) {
	fine := func(err error) bool { return err == nil }
	for _, c := range []struct {
		name, base, content string
		want                func(error) bool
	}{
		{"another engine", datadir.CurrentName, "MANIFEST-000001\n", isFormat},
		{"another format", datadir.CurrentName, "rocks-9 MANIFEST-000001 f37d3bb2\n", isFormat},
		{"no text", datadir.CurrentName, "\x00\x01\x02", isFormat},
		{"a damaged line", datadir.CurrentName, "kvd-1 MANIFEST-000001 f37d3bb2\n", isCorrupt},
		{"a log without CURRENT", "000007.wal", "x", isCorrupt},
		{"a table without CURRENT", "000007.sst", "x", isCorrupt},
		{"a directory of something else", "notes.txt", "x", fine},
		{"numbers of another width", "0000007.sst", "x", fine},
	} {
		disk := vfs.NewMem()
		if err := disk.MkdirAll("d"); err != nil {
			t.Fatal(err)
		}
		name := filepath.Join("d", c.base)
		if err := disk.WriteFile(name, []byte(c.content)); err != nil {
			t.Fatal(err)
		}
		db, err := Open("d", tinyOptions(disk))
		if !c.want(err) {
			t.Errorf("%s: %v", c.name, err)
		}
		if err == nil {
			mustClose(t, db)
		}
		if data, err := disk.ReadFile(name); err != nil || string(data) != c.content {
			t.Errorf("%s: the file has become %q, %v", c.name, data, err)
		}
	}
	line := currentLine("kvd-9", "MANIFEST-000001")
	disk := vfs.NewMem()
	err := errors.Join(disk.MkdirAll("d"), disk.WriteFile("d/CURRENT", []byte(line)))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := Open("d", tinyOptions(disk)); !errors.Is(err, ErrFormat) {
		t.Errorf("another format: %v", err)
	}
	o := tinyOptions(vfs.NewMem())
	o.ReadOnly = true
	if _, err := Open("d", o); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("read only without a database: %v", err)
	}
}

// Open does not remove other programs' files or directories whose names end in .tmp.
func TestFilesOfOthersStay(t *testing.T) {
	for _, base := range []string{"thesis.tmp", "photos.tmp/", "CURRENT.tmp/", "CURRENT.tmp@",
		"000009.sst.tmp", "MANIFEST-000009.tmp", "000009.wal.tmp/", "000009.wal.tmp@", "9.wal.tmp",
		"MANIFEST-000009/", "MANIFEST-000009@", ".tmp"} {
		if strings.HasSuffix(base, "@") && !testform.HasSymlinks(t) {
			continue
		}
		dir, elsewhere := t.TempDir(), t.TempDir()+"/file"
		name := filepath.Join(dir, strings.TrimRight(base, "/@"))
		put := func() {
			if strings.HasSuffix(base, "/") {
				check(t, os.Mkdir(name, 0o755))
				return
			}
			if check(t, os.WriteFile(elsewhere, []byte("the only copy"), 0o600)); base[len(base)-1] == '@' {
				check(t, os.Symlink(elsewhere, name))
				return
			}
			check(t, os.Rename(elsewhere, name))
		}
		use := func() {
			db, err := Open(dir, tinyOptions(vfs.OS))
			if err != nil { // what is in its way is not put out of it
				if !strings.Contains(err.Error(), name) {
					t.Errorf("%s: %v", base, err)
				}
				return
			}
			placeRounds(t, db, "k", 1)
			mustClose(t, db)
		}
		put()
		use()
		use()
		info, err := os.Stat(name)
		if err != nil {
			t.Errorf("%s: %v", base, err)
		} else if data, _ := os.ReadFile(name); !info.IsDir() && string(data) != "the only copy" {
			t.Errorf("%s has become %q", base, data)
		}
	}
}

// An Open that cannot create its directory does not remove a symbolic link of that name.
func TestOpenTakesBackOnlyWhatItMade(t *testing.T) {
	if !testform.HasSymlinks(t) {
		t.Skip("symbolic links are not available")
	}
	root := t.TempDir()
	check(t, os.Symlink(root+"/not/mounted", root+"/link"))
	for _, dir := range []string{"/link", "/link/data"} {
		if _, err := Open(root+dir, Options{}); err == nil {
			t.Errorf("%s could be opened", dir)
		}
		if _, err := os.Lstat(root + "/link"); err != nil {
			t.Fatal(err)
		}
	}
}

// Open refuses another kind of store that has no CURRENT, and keeps its manifest.
func TestStoresOfOtherKindsAreRefused(t *testing.T) {
	for _, files := range []string{"CURRENT", "MANIFEST-000001 OPTIONS-000003 000002.log"} {
		dir := t.TempDir()
		for base := range strings.FieldsSeq(files) {
			check(t, os.WriteFile(filepath.Join(dir, base), []byte("MANIFEST-000001\n"), 0o600))
		}
		before := filesBelow(t, dir)
		if _, err := Open(dir, Options{}); !isFormat(err) || !maps.Equal(before, filesBelow(t, dir)) {
			t.Errorf("%s: %v; there are %v", files, err, filesBelow(t, dir))
		}
	}
}

func isFormat(err error) bool { return errors.Is(err, ErrFormat) }

func isCorrupt(err error) bool {
	_, ok := errors.AsType[*CorruptError](err)
	return ok
}

// An Open that refuses a database frees the memtables that it has allocated.
func TestRefusedOpenFreesItsMemory(t *testing.T) {
	size := func() (bytes int64) {
		statm, err := os.ReadFile("/proc/self/statm")
		if _, scanErr := fmt.Sscan(string(statm), &bytes); err != nil || scanErr != nil {
			t.Skip("no /proc/self/statm")
		}
		return bytes * int64(os.Getpagesize())
	}
	fsys := newFailingFS(func(o vfs.Op) error {
		if o.Kind == vfs.OpCreate && (strings.HasSuffix(o.Name, datadir.TableSuffix) ||
			strings.Contains(o.Name, datadir.ManifestPrefix)) {
			return syscall.EIO
		}
		return nil
	})
	o := Options{FS: fsys, MemtableBytes: 1 << 30} // of addresses
	for _, withLog := range []bool{false, true} {
		db := mustOpen(t, "data", o)
		if withLog { // that the replay makes a table of
			if err := db.Put([]byte("k"), []byte("v"), Sync); err != nil {
				t.Fatal(err)
			}
		}
		mustClose(t, db)
		before := size()
		fsys.armed.Store(true)
		for range 20 {
			if _, err := Open("data", o); !errors.Is(err, syscall.EIO) {
				t.Fatal(err)
			}
		}
		fsys.armed.Store(false)
		if grown := size() - before; grown > 10<<30 {
			t.Errorf("20 refused Opens keep %d MiB (log: %v)", grown>>20, withLog)
		}
	}
}
