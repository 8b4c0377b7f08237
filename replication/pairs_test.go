package replication_test

import (
	"errors"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication"
	"kvd/replication/node"
	"kvd/replication/wire"
)

func TestPairsRejectWritesThatTheLayoutCannotStore(t *testing.T) {
	for _, layout := range []string{"objects", "plain"} {
		db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
		if err == nil && layout == "plain" {
			err = db.Put([]byte("z"), nil, lsm.Sync)
		}
		if err = errors.Join(err, node.InitStandalone(db), node.ClaimStandalone(db)); err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		var ranged, expiring lsm.Batch
		ranged.DeleteRange([]byte("a"), []byte("b"))
		expiring.PutExpiring([]byte("a"), nil, time.Now().Add(time.Hour))
		pairs, want := replication.PairsOf(db), wire.ErrBadRequest
		if layout == "plain" { // released versions accept it
			want = nil
		}
		if err := pairs.Apply(&ranged, lsm.Sync); !errors.Is(err, want) {
			t.Errorf("%s: range deletion: %v", layout, err)
		}
		if err := pairs.Apply(&expiring, lsm.Sync); !errors.Is(err, wire.ErrBadRequest) {
			t.Errorf("%s: expiring write: %v", layout, err)
		}
		if value, err := pairs.Get(nil, []byte("a")); !errors.Is(err, lsm.ErrNotFound) {
			t.Errorf("%s: a rejected batch has written %q, %v", layout, value, err)
		}
	}
}
