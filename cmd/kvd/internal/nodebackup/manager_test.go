package nodebackup

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/lsm/tier"
	"kvd/replication/node"
	"kvd/replication/wire"
)

// In simulated time, a backup takes no time unless the scheduler delays it.
func TestBackupYieldsOnlyBesideRequests(t *testing.T) {
	for _, requests := range []int{0, 1000} {
		synctest.Test(t, func(t *testing.T) {
			check := func(err error) {
				if t.Helper(); err != nil {
					t.Fatal(err)
				}
			}
			dir := t.TempDir()
			db, err := lsm.Open(dir, lsm.Options{Compression: lsm.NoCompression})
			check(err)
			defer db.Close()
			check(db.Put([]byte("key"), make([]byte, 4<<20), lsm.NoSync))
			store, err := tier.OpenDir(t.TempDir())
			check(err)
			b := &Manager{node: node.New(db, node.Options{}), data: dir,
				log: slog.New(slog.DiscardHandler)}
			get := wire.Request{Kind: wire.KindGet, Key: []byte("missing")}
			for range requests {
				_, _ = b.node.Call(t.Context(), get.AppendTo(nil), nil) // the error is always nil
			}
			time.Sleep(time.Second)
			began := time.Now()
			_, err = b.saveCheckpoint(t.Context(), store, saveRequest{moment: began}, nil)
			check(err)
			if took := time.Since(began); (took > 100*time.Millisecond) != (requests > 0) {
				t.Errorf("after %d requests, the backup took %v", requests, took)
			}
			time.Sleep(2 * time.Second) // until the timers of the scheduler have ended
		})
	}
}
