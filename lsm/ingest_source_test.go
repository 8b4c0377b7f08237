package lsm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"kvd/lsm/ingest"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

// duringIngest returns options that call f after the tables have entered the data directory.
func duringIngest(f func() error) IngestOptions {
	return IngestOptions{Overlay: func(*Batch, func([]byte) ([]byte, error)) error { return f() }}
}

// checkSourcesAreSeparate checks that the files in "ext" are the original ones, and that truncating
// them does not affect the database.
func checkSourcesAreSeparate(t *testing.T, disk *vfs.Mem, sources map[string][]byte) map[string]string {
	t.Helper()
	for base, data := range filesOf(t, disk, "ext") {
		if !bytes.Equal(data, sources[base]) {
			t.Fatalf("%s has changed", base)
		}
		f, err := disk.Create("ext/" + base)
		check(t, err)
		check(t, f.Close())
	}
	return contentsOf(t, disk, "d")
}

func TestRewritingSourceAfterCrashKeepsIngestedData(t *testing.T) {
	s := newIngestStory(t)
	defer mustClose(t, s.db)
	sources := filesOf(t, s.disk, "ext")
	var mu sync.Mutex
	var images []*vfs.Mem
	crash := func(op vfs.Op) error {
		mu.Lock()
		defer mu.Unlock()
		if op.Kind.Writes() {
			images = append(images, s.disk.Crash(nil, vfs.KeepNone))
		}
		return nil
	}
	s.hook.Store(&crash)
	check(t, s.db.Ingest(t.Context(), s.paths, s.o))
	s.hook.Store(nil)
	mu.Lock()
	defer mu.Unlock()
	for i, image := range images {
		if got := checkSourcesAreSeparate(t, image, sources); !maps.Equal(got, s.before) && !maps.Equal(got, s.after) {
			t.Fatalf("crash %d: %v", i, got)
		}
	}
}

func TestIngestCopiesSourceThatItCannotTake(t *testing.T) {
	for _, name := range []string{"other link", "link added later", "renamed", "cannot remove", "read-only"} {
		t.Run(name, func(t *testing.T) {
			disk, w := vfs.NewMem(), writesBetween(0, 3, "v")
			path := w.build(t, disk)[0]
			sources := filesOf(t, disk, "ext")
			sources["other"] = sources[filepath.Base(path)]
			var readOnly sync.Map // the names of the source
			readOnly.Store(path, true)
			db := mustOpen(t, "d", tinyOptions(vfs.NewFault(disk, func(op vfs.Op) error {
				_, isSource := readOnly.Load(op.Name)
				if isSource && op.Kind == vfs.OpLink {
					readOnly.Store(op.NewName, true)
				}
				if name == "cannot remove" && op.Kind == vfs.OpRemove && op.Name == path ||
					name == "read-only" && op.Kind == vfs.OpOpenReadWrite && isSource {
					return syscall.EACCES
				}
				return nil
			})))
			defer mustClose(t, db)
			pauseCompactions(db)
			var o IngestOptions
			switch name {
			case "other link":
				check(t, disk.Link(path, "ext/other"))
			case "link added later":
				o = duringIngest(func() error { return disk.Link(path, "ext/other") })
			case "renamed":
				o = duringIngest(func() error { return disk.Rename(path, "ext/other") })
			}
			check(t, db.Ingest(t.Context(), []string{path}, o))
			if _, err := disk.Size(path); (err == nil) != (name == "cannot remove") {
				t.Errorf("the source: %v", err)
			}
			check(t, db.Check())
			if got := checkSourcesAreSeparate(t, disk.Crash(nil, vfs.KeepAll), sources); !maps.Equal(got, w) {
				t.Errorf("got %v", got)
			}
		})
	}
}

func TestIngestLeavesFileThatReplacedItsSource(t *testing.T) {
	for _, stampErr := range []error{nil, syscall.EIO} {
		disk, w := vfs.NewMem(), writesBetween(0, 3, "v")
		fsys, hook := ingestHook(disk)
		db := mustOpen(t, "d", tinyOptions(fsys))
		pauseCompactions(db)
		paths, unrelated := w.build(t, disk), bytes.Repeat([]byte("unrelated"), 200)
		check(t, disk.WriteFile("ext/unrelated", unrelated))
		fail := func(op vfs.Op) error {
			if op.Kind == vfs.OpSync && strings.HasPrefix(op.Name, "d/") && strings.HasSuffix(op.Name, ".sst") {
				return stampErr
			}
			return nil
		}
		hook.Store(&fail)
		replace := duringIngest(func() error { return disk.Rename("ext/unrelated", paths[0]) })
		err := db.Ingest(t.Context(), paths, replace)
		if !errors.Is(err, stampErr) {
			t.Errorf("got %v, want %v", err, stampErr)
		}
		if data, err := disk.ReadFile(paths[0]); !bytes.Equal(data, unrelated) {
			t.Errorf("stamp error %v: the unrelated file has changed: %v", stampErr, err)
		}
		if stampErr == nil {
			checkPairs(t, db, w)
		}
		mustClose(t, db)
	}
}

func TestIngestedTablesGetTheOwnerAndModeOfNewFiles(t *testing.T) {
	const otherID = 12345
	for name, c := range map[string]struct {
		dirMode, mode fs.FileMode
		dirGID, uid   int // 0 for the default
		linked        bool
	}{
		"private":      {dirMode: 0o700, mode: 0o666, linked: true},
		"shared":       {dirMode: 0o750, mode: 0o600, linked: true},
		"read-only":    {dirMode: 0o700, mode: 0o444, linked: os.Geteuid() == 0},
		"setgid":       {dirMode: 0o750 | fs.ModeSetgid, mode: 0o640, dirGID: otherID},
		"another user": {dirMode: 0o700, mode: 0o600, uid: otherID},
	} {
		t.Run(name, func(t *testing.T) {
			if c.dirGID+c.uid != 0 && os.Geteuid() != 0 {
				t.Skip("only root can change owners")
			}
			dir, w := t.TempDir(), writesBetween(0, 3, "v")
			paths := w.buildIn(t, t.TempDir(), ingest.Options{})
			if c.dirGID+c.uid != 0 {
				check(t, errors.Join(os.Chown(dir, -1, c.dirGID), os.Chown(paths[0], c.uid, -1)))
			}
			check(t, errors.Join(os.Chmod(dir, c.dirMode), os.Chmod(paths[0], c.mode)))
			db := mustOpen(t, dir, tinyOptions(nil))
			defer mustClose(t, db)
			pauseCompactions(db)
			stat := func(name string) (fs.FileInfo, string) {
				info, err := os.Stat(name)
				if err != nil {
					t.Fatal(err)
				}
				sys := info.Sys().(*syscall.Stat_t)
				return info, fmt.Sprint(info.Mode(), sys.Uid, sys.Gid, sys.Nlink)
			}
			source, before := stat(paths[0])

			ctx, cancel := context.WithCancel(t.Context()) // fails after the tables are stamped
			defer cancel()
			err := db.Ingest(ctx, paths, duringIngest(func() error { cancel(); return nil }))
			if _, after := stat(paths[0]); !errors.Is(err, context.Canceled) || after != before {
				t.Errorf("after %v, the source is %s, want %s", err, after, before)
			}

			check(t, db.Ingest(t.Context(), paths, IngestOptions{}))
			table, got := stat(db.tablesWhere(func(t *table) bool { return t.meta.Ingested })[0].name)
			if _, want := stat(filepath.Join(dir, datadir.CurrentName)); got != want {
				t.Errorf("the table is %s, want %s", got, want)
			}
			if os.SameFile(source, table) != c.linked {
				t.Errorf("linked is not %t", c.linked)
			}
			checkPairs(t, db, w)
		})
	}
}

func TestErrInDoubtFromOverlayDoesNotPutIngestionInDoubt(t *testing.T) {
	s := newIngestStory(t)
	defer mustClose(t, s.db)
	err := s.db.Ingest(t.Context(), s.paths, duringIngest(func() error { return errors.Join(ErrInDoubt, ErrDiskFull) }))
	if errors.Is(err, ErrInDoubt) || !errors.Is(err, ErrDiskFull) {
		t.Errorf("got %v", err)
	}
	check(t, s.db.Ingest(t.Context(), s.paths, s.o))
	checkPairs(t, s.db, s.after)
}

func TestSalvageWithoutManifestReportsTablesOfIngestions(t *testing.T) {
	disk, w := vfs.NewMem(), writesBetween(0, 3, "committed")
	db := mustOpen(t, "d", tinyOptions(disk))
	pauseCompactions(db)
	w.ingest(t, db)
	ingested := db.tablesWhere(func(t *table) bool { return t.meta.Ingested })[0].name
	unstamped := datadir.TableName("d", 99)
	mustClose(t, db)
	check(t, disk.Link(writesBetween(5, 8, "interrupted").build(t, disk)[0], unstamped))
	for base := range filesOf(t, disk, "d") {
		if strings.HasPrefix(base, datadir.ManifestPrefix) {
			check(t, disk.Remove("d/"+base))
		}
	}
	r, err := Salvage(t.Context(), disk, "d", "new", SalvageOptions{New: tinyOptions(nil)})
	check(t, err)
	if got := contentsOf(t, disk, "new"); !maps.Equal(got, w) {
		t.Errorf("salvaged %v", got)
	}
	if !strings.Contains(fmt.Sprint(r.Notes), unstamped) ||
		!slices.ContainsFunc(r.Losses, func(l Loss) bool { return l.File == ingested }) {
		t.Errorf("notes %v, losses %v", r.Notes, r.Losses)
	}
}
