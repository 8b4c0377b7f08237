package commands

import (
	"io"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/bulk"
	"kvd/cmd/kvd/internal/cli"
	"kvd/lsm"
	"kvd/replication"
)

func TestAdoptKeepsExpiryTimes(t *testing.T) {
	check := func(errs ...error) {
		t.Helper()
		for _, err := range errs {
			if err != nil {
				t.Fatal(err)
			}
		}
	}
	old, end := t.TempDir(), time.UnixMilli(4e12)
	db, err := lsm.Open(old, lsm.Options{})
	check(err)
	check(db.Put([]byte("a"), []byte("1"), lsm.NoSync), db.PutExpiring([]byte("b"), []byte("2"), end, lsm.NoSync),
		db.PutExpiring([]byte("c"), []byte("3"), time.UnixMilli(1), lsm.NoSync), db.Close())

	// The second partial copy lacks the expiry time, and the third is some other database.
	for partial, isValid := range map[string]bool{"": true, "a1": true, "a1 b2": false, "A0": false} {
		to := filepath.Join(t.TempDir(), "new")
		db, err := bulk.OpenOffline(to+".partial", false)
		check(err)
		var b lsm.Batch
		for pair := range strings.FieldsSeq(partial) {
			b.Put([]byte(pair[:1]), []byte(pair[1:]))
		}
		check(replication.PairsOf(db).Apply(&b, lsm.NoSync), db.Close())

		if err := adopt(t.Context(), cli.NewEnv(io.Discard, io.Discard), old, to); (err == nil) != isValid {
			t.Fatalf("after %q: %v", partial, err)
		}
		if !isValid {
			to += ".partial"
		}
		db, err = bulk.OpenOffline(to, true)
		check(err)
		values, _, err := replication.PairsOf(db).Read([]byte("b"))
		check(err, db.Close())
		if isValid && (len(values) != 1 || values[0].Expires != 4e12) || partial == "A0" && len(values) > 0 {
			t.Errorf("after %q the copy has %v", partial, values)
		}
	}
}
