package backup_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/internal/pacing"
)

func TestUploadIsChargedForOneReadFromTheDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		from := backup.Source{Dir: t.TempDir(), Node: "node", Moment: time.Now()}
		db, err := lsm.Open(from.Dir, lsm.Options{Compression: lsm.NoCompression})
		if err != nil {
			t.Fatal(err)
		}
		const size = 4 << 20
		if err := errors.Join(db.Put([]byte("k"), make([]byte, size), lsm.NoSync), db.Flush(), db.Close()); err != nil {
			t.Fatal(err)
		}
		var charged atomic.Int64
		ctx := pacing.With(t.Context(), func(_ context.Context, used time.Duration) { charged.Add(int64(used)) })
		if _, err := backup.Save(ctx, newMemory(), from, nil); err != nil {
			t.Fatal(err)
		}
		if reads := float64(charged.Load()) / float64(pacing.DiskTime(size)); reads < 1 || reads >= 2 {
			t.Errorf("the backup was charged for %.2f reads", reads)
		}
	})
}
