package standalone

import (
	"errors"
	"testing"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// SetRule scans the bucket without a lock, so a write after the scan must prevent the change.
func TestWriteAfterScanPreventsRuleChange(t *testing.T) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if err := InitStandalone(db); err != nil {
		t.Fatal(err)
	}
	s := Open(db, Options{})
	for bucket, wantRefusal := range map[string]bool{"written": true, "other": false} {
		w := &bucketWatch{bucket: bucket}
		s.watchBucket(w)
		var b lsm.Batch
		b.Put([]byte("written/k"), nil)
		if err := s.Apply(&b, lsm.NoSync); err != nil {
			t.Fatal(err)
		}
		err := s.saveRules(t.Context(), DefaultRules.With(bucket, ring.Steady(version.Linearizable)), w, nil)
		if _, isRefused := errors.AsType[*ring.ChangeError](err); isRefused != wantRefusal {
			t.Errorf("%s: %v", bucket, err)
		}
	}
}

// A write is repeated as an ordered commit if its key is versioned. If the rule changes in between,
// the commit assigns no version, and must sync nevertheless. So must a Txn with such a key.
func TestOrderedCommitWithoutVersionIsSynced(t *testing.T) {
	key, value := []byte("b/k"), []byte("v")
	testWriteIsSynced(t, key, func(s *Store) error {
		return s.commit(t.Context(), ordered, lsm.Sync, func(b *writeBatch) error {
			b.Put(key, value)
			return nil
		})
	})
	testWriteIsSynced(t, key, func(s *Store) error {
		return s.Update(t.Context(), func(txn *Txn) error {
			txn.Put(key, value, 0)
			return nil
		}, false)
	})
}

func testWriteIsSynced(t *testing.T, key []byte, write func(s *Store) error) {
	t.Helper()
	disk := vfs.NewMem()
	db, err := lsm.Open("/db", lsm.Options{FS: disk})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if err := InitStandalone(db); err != nil {
		t.Fatal(err)
	}
	if err := write(Open(db, Options{})); err != nil {
		t.Fatal(err)
	}
	recovered, err := lsm.Open("/db", lsm.Options{FS: disk.Crash(nil, vfs.KeepNone)})
	if err != nil {
		t.Fatal(err)
	}
	defer recovered.Close()
	if v, err := Open(recovered, Options{}).Get(nil, key); err != nil {
		t.Errorf("after a power loss: %q, %v", v, err)
	}
}
