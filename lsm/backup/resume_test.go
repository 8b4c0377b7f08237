package backup_test

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/backup"
)

// saved returns a store with a backup of a database, and the database.
func saved(t *testing.T) (*memory, *database, *backup.Part) {
	t.Helper()
	s, d := newMemory(), newDatabase(t)
	for from := range 5 {
		d.write(from*100, 200)
	}
	p, err := backup.Save(t.Context(), s, d.checkpoint(), new(backup.Progress))
	if err != nil {
		t.Fatal(err)
	}
	return s, d, p
}

// serve opens a directory that Prepare has set up, as a node does.
func serve(t *testing.T, s *memory, dir string) *lsm.DB {
	t.Helper()
	u, err := backup.Resume(dir)
	if err != nil || u == nil || u.Store != "memory" {
		t.Fatal(u, err)
	}
	db, err := lsm.Open(dir, lsm.Options{Restore: u.From(s), ScrubPeriod: -1})
	if err != nil {
		t.Fatal(err)
	}
	return db
}

// After a failure at any request, the next Prepare yields a directory that can be served or that Restore can complete.
// Any other use of the directory fails with an explanation.
func TestPrepare(t *testing.T) {
	s, d, p := saved(t)
	dir := filepath.Join(t.TempDir(), "restored")
	prepare := func() error {
		return backup.Prepare(t.Context(), s, "memory", p, dir, new(backup.Progress))
	}
	for n := 0; ; n++ {
		left := n
		s.fail = func(string, string) error {
			s.mu.Lock()
			defer s.mu.Unlock()
			if left--; left < 0 {
				return errTest
			}
			return nil
		}
		err := prepare()
		s.fail = nil
		if _, openErr := lsm.Open(dir, lsm.Options{}); !errors.Is(openErr, lsm.ErrRestoring) {
			t.Fatalf("opened without the backup: %v", openErr)
		}
		if err == nil {
			break
		}
		if u, resumeErr := backup.Resume(dir); !errors.Is(err, errTest) || u != nil || resumeErr != nil {
			t.Fatal(err, u, resumeErr)
		}
	}
	for n := 0; ; n++ { // a retry keeps existing files
		left := n
		s.fail = func(string, string) error {
			if left--; left < 0 {
				return errTest
			}
			return nil
		}
		done := prepare()
		s.fail = nil
		if done == nil && n > 0 {
			break
		}
		if u, err := backup.Resume(dir); u == nil || err != nil {
			t.Fatalf("a second try that failed has spoilt the directory: %v", err)
		}
	}
	if err := backup.Restore(t.Context(), s, p, dir, new(backup.Progress)); err != nil {
		t.Fatal(err)
	}
	compare(t, dir, d.want)
	if names, err := filepath.Glob(filepath.Join(dir, "RESTORE*")); len(names) > 0 {
		t.Error(names, err)
	}
}

// A database serves requests during the restore, and the directory belongs to the node from then on.
func TestServeDuringRestore(t *testing.T) {
	testform.Slow(t)
	s, d, p := saved(t)
	other, err := backup.Save(t.Context(), s, d.checkpoint(), new(backup.Progress))
	if err != nil {
		t.Fatal(err)
	}
	dir, show := t.TempDir(), new(backup.Progress)
	if err := backup.Prepare(t.Context(), s, "memory", p, dir, show); err != nil {
		t.Fatal(err)
	}
	err = backup.Restore(t.Context(), s, other, dir, show)
	if err == nil || !strings.Contains(err.Error(), "another backup") {
		t.Error("restored over another backup:", err)
	}
	var isUnavailable atomic.Bool
	isUnavailable.Store(true)
	s.fail = func(string, string) error {
		if isUnavailable.Load() {
			return errTest
		}
		return nil
	}
	db := serve(t, s, dir)
	if err := readAll(db, d); !errors.Is(err, lsm.ErrTierAway) {
		t.Error("read without the backup:", err)
	}
	if err := db.Checkpoint(filepath.Join(t.TempDir(), "copy")); err == nil {
		t.Error("a checkpoint lacks what is in the backup")
	}
	if err := db.Put([]byte("key00001"), []byte("changed"), lsm.Sync); err != nil {
		t.Error(err)
	}
	d.want["key00001"] = "changed"
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	isUnavailable.Store(false)
	err = backup.Restore(t.Context(), s, p, dir, show)
	if err == nil || !strings.Contains(err.Error(), "a node has already started") {
		t.Error("restored over what was written since:", err)
	}
	db = serve(t, s, dir)
	awaitRestored(dir)
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	compare(t, dir, d.want)
}

// readAll returns the first error of reading all keys.
func readAll(db *lsm.DB, d *database) error {
	for key := range d.want {
		if _, err := db.Get([]byte(key)); err != nil {
			return err
		}
	}
	return nil
}

// A missing object is corruption. If the whole backup is missing, it was pruned or its disk is not mounted, and the
// data is not reported as corrupt. Prepare reports missing objects up front.
func TestObjectMissingDuringRestore(t *testing.T) {
	s, d, p := saved(t)
	dir := t.TempDir()
	if err := backup.Prepare(t.Context(), s, "memory", p, dir, new(backup.Progress)); err != nil {
		t.Fatal(err)
	}
	remove := func(prefix string) {
		for _, name := range s.names(prefix) {
			if err := s.Delete(t.Context(), name); err != nil {
				t.Fatal(err)
			}
		}
	}
	remove("files/")
	err := backup.Prepare(t.Context(), s, "memory", p, t.TempDir(), new(backup.Progress))
	if err == nil || !strings.Contains(err.Error(), "the object is missing") {
		t.Error("prepared from a backup without files:", err)
	}
	db := serve(t, s, dir)
	err = readAll(db, d)
	if _, ok := errors.AsType[*lsm.CorruptError](err); !ok || !strings.Contains(err.Error(), "the object is missing") {
		t.Error(err)
	}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	remove("backups/")
	db = serve(t, s, dir)
	defer db.Close()
	if err := readAll(db, d); !errors.Is(err, lsm.ErrTierAway) || !strings.Contains(err.Error(), "pruned") {
		t.Error(err)
	}
}

// An SSTable that was unreadable during the backup does not prevent the others from being served.
func TestPrepareWithUnreadableTable(t *testing.T) {
	s, d := newMemory(), newDatabase(t)
	for i := range 3 {
		d.write(i*200, 200) // distinct keys, so that every SSTable has keys of its own
	}
	p, err := backup.Save(t.Context(), s, d.checkpoint(), new(backup.Progress))
	if err != nil {
		t.Fatal(err)
	}
	var lost *backup.File
	tables := 0
	for i := range p.Files {
		if f := &p.Files[i]; f.UID != "" {
			tables++
			if lost == nil || f.Bytes < lost.Bytes {
				lost = f
			}
		}
	}
	lost.Object, lost.Sum, lost.Corruption = "", "", "input/output error"
	dir := t.TempDir()
	if err := backup.Prepare(t.Context(), s, "memory", p, dir, new(backup.Progress)); err != nil {
		t.Fatal(err)
	}
	db := serve(t, s, dir)
	defer db.Close()
	served := 0
	for key, want := range d.want {
		value, err := db.Get([]byte(key))
		if _, isCorrupt := errors.AsType[*lsm.CorruptError](err); isCorrupt {
			continue
		}
		if err != nil || string(value) != want {
			t.Fatalf("%s: %d bytes, %v", key, len(value), err)
		}
		served++
	}
	if served == len(d.want) || served == 0 && tables > 1 {
		t.Errorf("%d keys of %d are served, without one of %d tables", served, len(d.want), tables)
	}
}

// An existing SSTable with the same name is not mistaken for the one in the backup.
func TestLeftoversOfAnotherRestore(t *testing.T) {
	s, d, p := saved(t)
	dir := t.TempDir()
	for _, f := range p.Files {
		if f.UID == "" {
			continue
		}
		if err := os.WriteFile(filepath.Join(dir, f.Name), []byte("of another"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(dir, lsm.RestoringName), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := backup.Prepare(t.Context(), s, "memory", p, dir, new(backup.Progress)); err != nil {
		t.Fatal(err)
	}
	db := serve(t, s, dir)
	if err := readAll(db, d); err != nil {
		t.Error(err)
	}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
}

// awaitRestored waits until a directory no longer needs its backup.
func awaitRestored(dir string) {
	for {
		if _, err := os.Stat(filepath.Join(dir, "RESTORE")); errors.Is(err, os.ErrNotExist) {
			return
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// delayedSource is a restore source that delays background downloads until the test releases them.
type delayedSource struct {
	lsm.RestoreSource
	free    chan struct{}
	fetched atomic.Int64
}

func (p *delayedSource) AwaitReaders(context.Context) { <-p.free }

func (p *delayedSource) Fetch(ctx context.Context, file string, w io.Writer) error {
	p.fetched.Add(1)
	return p.RestoreSource.Fetch(ctx, file, w)
}

// Foreground reads take priority over downloads of whole SSTables, which would otherwise delay a node's first response
// by seconds. A scan must then also read the level 0 SSTables from the backup.
func TestScanIsCompleteBeforeBackgroundDownloads(t *testing.T) {
	s, _, p := saved(t)
	dir := filepath.Join(t.TempDir(), "restored")
	if err := backup.Prepare(t.Context(), s, "memory", p, dir, new(backup.Progress)); err != nil {
		t.Fatal(err)
	}
	u, err := backup.Resume(dir)
	if err != nil {
		t.Fatal(err)
	}
	source := &delayedSource{RestoreSource: u.From(s), free: make(chan struct{})}
	db, err := lsm.Open(dir, lsm.Options{Restore: source, ScrubPeriod: -1})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	it := db.NewIter(lsm.IterOptions{})
	keys := 0
	for ok := it.First(); ok; ok = it.Next() {
		keys++
	}
	if keys != 600 {
		t.Errorf("a scan before the download returns %d keys, want 600", keys)
	}
	if err := it.Close(); err != nil || source.fetched.Load() > 0 {
		t.Errorf("%d tables were fetched before readers were done: %v", source.fetched.Load(), err)
	}
	close(source.free)
	for end := time.Now().Add(30 * time.Second); db.Metrics().Restore.Tables > 0; {
		if time.Sleep(time.Millisecond); time.Now().After(end) {
			t.Fatal("the tables do not come")
		}
	}
}
