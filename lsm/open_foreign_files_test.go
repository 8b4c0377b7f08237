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

// Open either refuses a directory or leaves another program's file alone, even if the file has a
// name that the engine uses.
func TestNewDatabaseKeepsFilesWithItsNames(t *testing.T) {
	for _, base := range []string{"000001.log", "000001.sst", "000001.wal", "000001.wal.tmp",
		"000004.tail", "000004.stubs", "000004.sst.restoring", "MANIFEST-000001", "CURRENT.tmp",
		"CURRENT.restoring.tmp", "objects.tmp", "reserve-ballast", "reserve-0", "disk.tmp", "LOCK"} {
		disk := vfs.NewMem()
		disk.SetCapacity(1 << 30)
		name := filepath.Join("d", base)
		check(t, errors.Join(disk.MkdirAll("d"), disk.WriteFile(name, []byte("the only copy"))))
		o := coldOptions(disk, newMemoryStore(t))
		o.Ballast = true

		for range 2 {
			db, err := Open("d", o)
			if err != nil {
				if !strings.Contains(err.Error(), base) {
					t.Errorf("%s: %v", base, err)
				}
				continue
			}
			check(t, errors.Join(db.Hooks().Reserve().Allocate(10), db.Hooks().Reserve().Write([]byte("x"))))
			check(t, db.Check())
			mustClose(t, db)
		}
		if data, err := disk.ReadFile(name); string(data) != "the only copy" {
			t.Errorf("%s has become %.20q, %v", base, data, err)
		}
	}
}

// Open removes its own leftovers, including an unfinished SSTable, and no file of another program.
func TestOpenRemovesOnlyItsOwnLeftovers(t *testing.T) {
	disk := vfs.NewMem()
	o := Options{FS: disk}
	db := coldDB(t, "d", o)
	v := db.state.Load().version
	table, err := disk.ReadFile(v.tables[v.levels.Bottom()][0].name)
	check(t, err)
	mustClose(t, db)

	own := map[string][]byte{"000901.sst": table, "000902.sst": table[:len(table)/2],
		"000903.sst": nil, "000904.wal.tmp": make([]byte, 4096)}
	for base, data := range own {
		check(t, disk.WriteFile("d/"+base, data))
	}
	others := []string{"20240101.sst", "000000.wal", "000905.wal.tmp", "000906.tail", "000907.stubs",
		"MANIFEST-000908", "000909.sst.restoring"}
	for _, base := range others {
		check(t, disk.WriteFile("d/"+base, []byte("the only copy")))
	}

	for range 2 {
		db = mustOpen(t, "d", o)
		checkCold(t, db)
		mustClose(t, db)
	}
	for base := range own {
		if _, err := disk.Size("d/" + base); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s is left: %v", base, err)
		}
	}
	for _, base := range others {
		if data, err := disk.ReadFile("d/" + base); string(data) != "the only copy" {
			t.Errorf("%s has become %.20q, %v", base, data, err)
		}
	}
}

func TestCheckpointKeepsAnotherProgramsLockFile(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "d", Options{FS: disk})
	defer mustClose(t, db)
	check(t, errors.Join(disk.MkdirAll("c"), disk.WriteFile("c/LOCK", []byte("1234\n"))))
	err := db.Checkpoint("c")
	if data, _ := disk.ReadFile("c/LOCK"); !errors.Is(err, fs.ErrExist) || string(data) != "1234\n" {
		t.Errorf("%v; the file has become %q", err, data)
	}
}

func TestSalvageKeepsADatabaseThatAppearsInItsDestination(t *testing.T) {
	disk := vfs.NewMem()
	mustClose(t, coldDB(t, "d", Options{FS: disk}))
	check(t, disk.MkdirAll("to"))
	o := SalvageOptions{Wrote: func(int) { check(t, disk.WriteFile("to/CURRENT", []byte("theirs"))) }}
	_, err := Salvage(t.Context(), disk, "d", "to", o)
	if data, _ := disk.ReadFile("to/CURRENT"); !errors.Is(err, fs.ErrExist) || string(data) != "theirs" {
		t.Errorf("%v; the file has become %q", err, data)
	}
}

// An administrator has created the directories, in a parent with the mode 0711.
func TestParentDirectoryNeedNotBeReadable(t *testing.T) {
	disk := vfs.NewMem()
	check(t, errors.Join(disk.MkdirAll("srv/data"), disk.MkdirAll("srv/checkpoint"),
		disk.MkdirAll("srv/salvaged")))
	fsys := vfs.NewFault(disk, func(op vfs.Op) error {
		if op.Kind == vfs.OpSyncDir && op.Name == "srv" {
			return syscall.EACCES
		}
		return nil
	})

	db := mustOpen(t, "srv/data", Options{FS: fsys})
	check(t, db.Put([]byte("k"), []byte("v"), Sync))
	check(t, db.Checkpoint("srv/checkpoint"))
	mustClose(t, db)
	_, err := Salvage(t.Context(), fsys, "srv/data", "srv/salvaged", SalvageOptions{})
	check(t, err)

	// A directory that Open creates there could not be made durable.
	if _, err := Open("srv/new", Options{FS: fsys}); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("a new directory: %v", err)
	}
}

func TestOpenKeepsAForeignFileThatBeginsWithZeros(t *testing.T) {
	disk := vfs.NewMem()
	mustClose(t, mustOpen(t, "d", Options{FS: disk}))
	check(t, disk.WriteFile("d/20240101.sst", append(make([]byte, 100<<10), "CD001"...)))
	mustClose(t, mustOpen(t, "d", Options{FS: disk}))
	_, err := disk.Size("d/20240101.sst")
	check(t, err)
}
