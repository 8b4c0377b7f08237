package backup_test

import (
	"maps"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/vfs"
)

func TestValueFiles(t *testing.T) { synctest.Test(t, testValueFiles) }

func testValueFiles(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ctx, s, dir := t.Context(), newMemory(), t.TempDir()
	db, err := lsm.Open(filepath.Join(dir, "db"),
		lsm.Options{MemtableBytes: 64 << 10, BlockBytes: 256, SeparateValues: true})
	must(err)
	defer db.Close()
	d := &database{t: t, db: db, want: map[string]string{}, dir: dir, random: rand.NewChaCha8([32]byte{})}
	d.write(0, 50)
	d.write(40, 50)
	p, err := backup.Save(ctx, s, d.checkpoint(), nil)
	must(err)
	if corrupt, err := backup.Verify(ctx, s, p, nil); err != nil || len(corrupt) > 0 {
		t.Fatal(corrupt, err)
	}
	restored(t, s, d.want)

	mounted, err := backup.Open(ctx, s, p)
	must(err)
	defer mounted.Close()
	dir = t.TempDir()
	must(backup.Prepare(ctx, s, "memory", p, dir, nil))
	u, err := backup.Resume(dir)
	must(err)
	// No SSTable can be created, so the downloads stay incomplete and reads go to the backup.
	gate := make(chan struct{})
	fsys := vfs.NewFault(vfs.OS, func(o vfs.Op) error {
		if o.Kind == vfs.OpCreate && strings.Contains(o.Name, ".sst") {
			<-gate
		}
		return nil
	})
	serving, err := lsm.Open(dir, lsm.Options{FS: fsys, Restore: u.From(s), MemtableBytes: 64 << 10})
	must(err)
	defer serving.Close()
	defer close(gate)
	for _, db := range []*lsm.DB{mounted, serving} {
		got := map[string]string{}
		it := db.NewIter(lsm.IterOptions{})
		for key, value := range it.All() {
			got[string(key)] = string(value)
		}
		must(it.Close())
		if !maps.Equal(got, d.want) {
			t.Error("the scan differs from the saved data")
		}
		for key, want := range d.want {
			if value, err := db.Get([]byte(key)); err != nil || string(value) != want {
				t.Fatalf("Get(%s) returns %d bytes, %v", key, len(value), err)
			}
		}
	}
	if m := serving.Metrics(); m.ValueFiles.Tables != 2 || m.Restore.Tables < 2 {
		t.Errorf("%d value files, %d SSTables to download", m.ValueFiles.Tables, m.Restore.Tables)
	}
}
