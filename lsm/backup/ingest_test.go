package backup_test

import (
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/ingest"
	"kvd/lsm/tier"
)

// Two copies of one external table are different SSTables once ingested, so the second backup must
// not reuse the object of the first for both.
func TestBackupOfIngestedCopiesRestores(t *testing.T) {
	synctest.Test(t, backUpIngestedCopies) // the second backup waits for the next second
}

func backUpIngestedCopies(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ctx, dir := t.Context(), t.TempDir()
	b, err := ingest.NewBuilder(dir, ingest.Options{})
	must(err)
	must(b.Put([]byte("key"), []byte("ingested")))
	paths, err := b.Finish()
	must(err)
	data, err := os.ReadFile(paths[0])
	must(err)
	db, err := lsm.Open(filepath.Join(dir, "db"), lsm.Options{MemtableBytes: 64 << 10})
	must(err)
	defer db.Close()
	store, err := tier.OpenDir(filepath.Join(dir, "backups"))
	must(err)
	defer store.Close()
	for range 2 {
		must(os.WriteFile(paths[0], data, 0o600))
		must(db.Ingest(ctx, paths, lsm.IngestOptions{}))
		_, err = backup.SaveDB(ctx, store, db, nil)
		must(err)
	}
	all, err := backup.List(ctx, store)
	must(err)
	latest := &all[len(all)-1].Parts[0]
	if corrupt, err := backup.Verify(ctx, store, latest, nil); err != nil || len(corrupt) > 0 {
		t.Errorf("verify: %v, %v", corrupt, err)
	}
	must(backup.Restore(ctx, store, latest, filepath.Join(dir, "restored"), nil))
	restored, err := lsm.Open(filepath.Join(dir, "restored"), lsm.Options{ReadOnly: true})
	must(err)
	defer restored.Close()
	must(restored.Check())
	if value, err := restored.Get([]byte("key")); err != nil || string(value) != "ingested" {
		t.Errorf("got %q, %v", value, err)
	}
}
