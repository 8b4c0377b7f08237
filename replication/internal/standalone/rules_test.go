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
	if err := FoundAlone(db); err != nil {
		t.Fatal(err)
	}
	s := Open(db, Options{})
	for bucket, wantRefusal := range map[string]bool{"written": true, "other": false} {
		w := &bucketWatch{bucket: bucket}
		s.conversion.watch(w)
		var b lsm.Batch
		b.Put([]byte("written/k"), nil)
		if err := s.Apply(&b, lsm.NoSync); err != nil {
			t.Fatal(err)
		}
		err := s.saveRules(t.Context(), DefaultRules.With(bucket, ring.Steady(version.Linearizable)), w)
		if _, isRefused := errors.AsType[*ring.ChangeError](err); isRefused != wantRefusal {
			t.Errorf("%s: %v", bucket, err)
		}
	}
}
