package backup_test

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// put writes one pair, which stays in the memtable and the log.
func (d *database) put(key string, durability lsm.Durability) {
	d.want[key] = "value"
	must(d.t, d.db.Put([]byte(key), []byte("value"), durability))
}

func (d *database) path() string { return filepath.Join(d.dir, "db") }

// crashImage copies the directory of the idle database, as a crash would leave it.
func (d *database) crashImage() string {
	dir := filepath.Join(d.t.TempDir(), "crashed")
	must(d.t, os.CopyFS(dir, os.DirFS(d.path())))
	return dir
}

// newTiered returns a database whose SSTables are all stored in objects. It needs simulated time.
func newTiered(t *testing.T, objects tier.Store) *database {
	d := newDatabase(t)
	d.write(0, 50)
	must(t, errors.Join(d.db.Compact(t.Context(), nil, nil), d.db.Close()))
	db, err := lsm.Open(d.path(), lsm.Options{MemtableBytes: 64 << 10, ScrubPeriod: -1,
		Tier: lsm.Tier{Store: objects, After: time.Second}})
	must(t, err)
	t.Cleanup(func() { db.Close() })
	for d.db = db; db.Metrics().Tier.Tables == 0; {
		time.Sleep(time.Second)
	}
	return d
}

func contents(t *testing.T, dir string) map[string]string {
	entries, err := os.ReadDir(dir)
	must(t, err)
	all := map[string]string{}
	for _, e := range entries {
		data, err := os.ReadFile(filepath.Join(dir, e.Name()))
		must(t, err)
		all[e.Name()] = string(data)
	}
	return all
}

// Verify, Restore and Open load the file list of a part that comes from List.
func TestListedPartIsLoaded(t *testing.T) {
	t.Parallel()
	s, d := newMemory(), newDatabase(t)
	d.write(0, 10)
	saved := mustSave(t, s, d.checkpoint())
	all, err := backup.List(t.Context(), s)
	must(t, err)
	p, dir := &all[0].Parts[0], t.TempDir()
	must(t, backup.Restore(t.Context(), s, p, dir, nil))
	compare(t, dir, d.want)
	must(t, backup.Prepare(t.Context(), s, "memory", p, t.TempDir(), nil))
	db, err := backup.Open(t.Context(), s, p)
	must(t, err)
	must(t, db.Close())

	delete(s.objects, saved.Files[0].Object)
	if found, err := backup.Verify(t.Context(), s, p, nil); err != nil || len(found) != 1 {
		t.Errorf("without a table: %+v, %v", found, err)
	}
	if _, err := backup.Verify(t.Context(), s, new(backup.Part), nil); err == nil {
		t.Error("an empty part is verified")
	}
}

func TestVerifyReadsTheListOfFiles(t *testing.T) {
	t.Parallel()
	s := newMemory()
	p := mustSave(t, s, checkpoints(t, 1)[0])
	s.corrupt(s.names("backups/")...)
	if found, err := backup.Verify(t.Context(), s, p, new(backup.Progress)); err != nil || len(found) != 1 {
		t.Errorf("%+v, %v", found, err)
	}
}

func TestSaveDefaults(t *testing.T) {
	t.Parallel()
	s, dir := newMemory(), checkpoints(t, 1)[0].Dir
	p, err := backup.Save(t.Context(), s, backup.Source{Dir: dir}, nil)
	if err != nil || p.Node != "node" || p.Moment.IsZero() {
		t.Errorf("%+v, %v", p, err)
	}
	for field, from := range map[string]backup.Source{
		"Dir": {}, "Node": {Dir: dir, Node: ".."}, "Moment": {Dir: dir, Moment: time.Unix(1<<42, 0)},
	} {
		if _, err := backup.Save(t.Context(), s, from, nil); err == nil || !strings.Contains(err.Error(), field) {
			t.Errorf("%s: %v", field, err)
		}
	}
}

// Save rejects an open database, because the backup would lack the writes that are still in memory.
func TestSaveRefusesAnOpenDatabase(t *testing.T) {
	t.Parallel()
	s, d := newMemory(), newDatabase(t)
	from := backup.Source{Dir: d.path(), Moment: moment, Node: "node"}
	d.put("key", lsm.NoSync)
	for _, when := range []string{"with LOCK", "after LOCK was removed"} {
		if _, err := backup.Save(t.Context(), s, from, new(backup.Progress)); !errors.Is(err, lsm.ErrLocked) {
			t.Errorf("%s: %v", when, err)
		}
		must(t, os.RemoveAll(filepath.Join(d.path(), "LOCK")))
	}
	must(t, d.db.Close())
	s.fail = func(string, string) error {
		if _, err := lsm.Open(d.path(), lsm.Options{}); !errors.Is(err, lsm.ErrLocked) {
			t.Errorf("opened during the backup: %v", err)
		}
		return nil
	}
	mustSave(t, s, from)
	s.fail = nil
	restored(t, s, d.want)
}

// Callers keep writers out by opening the database read-only, or by taking its lock.
func TestSaveAcceptsADirectoryThatItsCallerHolds(t *testing.T) {
	t.Parallel()
	d := newDatabase(t)
	d.put("key", lsm.Sync)
	crashed := d.crashImage()
	reader, err := lsm.Open(crashed, lsm.Options{ReadOnly: true})
	must(t, errors.Join(err, d.db.Close()))
	defer reader.Close()
	lock, err := vfs.OS.Lock(filepath.Join(d.path(), "LOCK"))
	must(t, err)
	defer lock.Close()
	for _, dir := range []string{crashed, d.path()} {
		s := newMemory()
		mustSave(t, s, backup.Source{Dir: dir, Moment: moment, Node: "node"})
		restored(t, s, d.want)
	}
}

func TestSaveDetectsWriterAfterCallerUnlocks(t *testing.T) {
	testform.SkipWindows(t, "the writer cannot replace CURRENT while the backup has it open")
	t.Parallel()
	s, d := newMemory(), newDatabase(t)
	must(t, d.db.Close())
	reader, err := lsm.Open(d.path(), lsm.Options{ReadOnly: true})
	must(t, err)
	reopen := sync.OnceFunc(func() {
		err := reader.Close()
		db, openErr := lsm.Open(d.path(), lsm.Options{})
		if err = errors.Join(err, openErr); err != nil || db.Close() != nil {
			t.Error(err)
		}
	})
	s.fail = func(op, name string) error {
		if strings.HasPrefix(name, "files/node/") && op == "Put" {
			reopen()
		}
		return nil
	}
	from := backup.Source{Dir: d.path(), Moment: moment, Node: "node"}
	_, err = backup.Save(t.Context(), s, from, new(backup.Progress))
	if err == nil || len(s.names("backups/")) > 0 {
		t.Errorf("a directory that changed is saved: %v", err)
	}
}

// Save rejects a directory without its WAL, because the restored database would not open.
func TestSaveRefusesADirectoryWithoutItsLog(t *testing.T) {
	t.Parallel()
	d := newDatabase(t)
	d.put("key", lsm.Sync)
	dir := d.crashImage()
	logs, err := filepath.Glob(filepath.Join(dir, "*.wal"))
	must(t, errors.Join(err, os.Remove(logs[0])))
	_, err = backup.Save(t.Context(), newMemory(), backup.Source{Dir: dir, Moment: moment, Node: "node"},
		new(backup.Progress))
	if _, ok := errors.AsType[*lsm.CorruptError](err); !ok {
		t.Error(err)
	}
}

// Save must not rewrite the manifest of a tiered database.
func TestSaveDoesNotChangeItsSource(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		objects := newMemory()
		d := newTiered(t, objects)
		checkpoint, before := d.checkpoint().Dir, maps.Clone(d.want)
		d.put("only in the log", lsm.Sync)
		crashed := d.crashImage()
		must(t, d.db.Close())
		for dir, want := range map[string]map[string]string{checkpoint: before, crashed: d.want, d.path(): d.want} {
			s, files := newMemory(), contents(t, dir)
			mustSave(t, s, backup.Source{Dir: dir, Moment: moment, Node: "node", Tier: objects})
			if !maps.Equal(contents(t, dir), files) {
				t.Errorf("%s has changed", dir)
			}
			restored(t, s, want)
		}
	})
}

// A false "not found" from the tier, or the wrong tier, must not produce a successful backup without the SSTable.
func TestSaveConfirmsThatATieredTableIsLost(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		objects := newMemory()
		d := newTiered(t, objects)
		from := d.checkpoint()
		must(t, d.db.Close())
		for _, from.Tier = range []tier.Store{nil, newMemory()} {
			if _, err := backup.Save(t.Context(), newMemory(), from, new(backup.Progress)); err == nil {
				t.Error("saved without the tier")
			}
		}
		s, failure := newMemory(), tier.ErrNotFound
		objects.fail = func(string, string) (err error) { err, failure = failure, nil; return err }
		from.Tier = objects
		mustSave(t, s, from)
		restored(t, s, d.want)

		names := objects.names("")
		delete(objects.objects, names[len(names)-1]) // the marks come first
		if p := mustSave(t, newMemory(), from); !strings.Contains(p.Files[0].Corruption, "is missing") {
			t.Errorf("%+v", p.Files[0])
		}
	})
}

func TestSaveDB(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, d := newMemory(), newTiered(t, newMemory())
		scratch := filepath.Join(d.path(), "backup-checkpoint")
		must(t, os.MkdirAll(filepath.Join(scratch, "left by a crash"), 0o700))
		for i := range 2 { // within one second
			d.put(fmt.Sprint("key", i), lsm.NoSync)
			_, err := backup.SaveDB(t.Context(), s, d.db, nil)
			must(t, err)
			restored(t, s, d.want)
		}
		if _, err := os.Stat(scratch); err == nil {
			t.Error("the checkpoint stays")
		}
		must(t, d.db.Close())
		if _, err := backup.SaveDB(t.Context(), s, d.db, nil); err == nil {
			t.Error("a closed database is saved")
		}
	})
}

func TestSaveDBReportsCorruptTables(t *testing.T) {
	t.Parallel()
	d := newDatabase(t)
	d.write(0, 200)
	must(t, d.db.Close())
	tables, err := filepath.Glob(filepath.Join(d.path(), "*.sst"))
	must(t, err)
	data, err := os.ReadFile(tables[0])
	must(t, err)
	data[10] ^= 1
	must(t, os.WriteFile(tables[0], data, 0o600))
	db, err := lsm.Open(d.path(), lsm.Options{ReadOnly: true})
	must(t, err)
	defer db.Close()
	if p, err := backup.SaveDB(t.Context(), newMemory(), db, nil); p == nil || err == nil {
		t.Errorf("%+v, %v", p, err)
	}
}
