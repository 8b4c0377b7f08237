package replica_test

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/version"
)

// Disk usage shrinks when values expire, without waiting for their tombstones to be purged, both
// with occasional writes and with none.
func TestExpiredValuesFreeDiskSpace(t *testing.T) {
	testform.Slow(t)
	for _, valueBytes := range []int{200, 1000} {
		for _, isBusy := range []bool{false, true} {
			t.Run(fmt.Sprintf("%d bytes, busy=%v", valueBytes, isBusy), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { expireOnDisk(t, valueBytes, isBusy) })
			})
		}
	}
}

func expireOnDisk(t *testing.T, valueBytes int, isBusy bool) {
	db, err := lsm.Open("data", lsm.Options{FS: vfs.NewMem(), MemtableBytes: 32 << 20}) // never full
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	r, err := replica.Open("n1", replica.EngineStore{DB: db}, fixture.Placement(3, 3, 0), 1,
		func([]byte) version.Policy { return version.KeepSiblings })
	if err != nil {
		t.Fatal(err)
	}
	bytes := func() (sum uint64) {
		synctest.Wait()
		for _, l := range db.Metrics().Levels {
			sum += l.Bytes
		}
		return sum
	}
	const data = 8 << 20
	value, random := make([]byte, valueBytes), rand.NewChaCha8([32]byte{1})
	for i := range data / valueBytes {
		_, _ = random.Read(value) // never fails
		fixture.PutUntil(t, r, i, fmt.Append(nil, "key", i), value, 1)
	}
	if err := db.Flush(); err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Second)
	before := bytes()
	due := replica.NewExpiryCursor(time.Hour.Milliseconds(), false)
	for w := replica.PurgeExpired(due, repair.MaxSweepEntries, nil); ; {
		if r.Do(w); w.Result.Err != nil {
			t.Fatal(w.Result.Err)
		}
		if due.IsDone() {
			break
		}
	}
	for i := range 400 {
		if isBusy {
			fixture.PutUntil(t, r, i, []byte("busy"), fmt.Append(nil, i), 0)
		}
		time.Sleep(50 * time.Millisecond)
	}
	if after := bytes(); after > before/4 {
		t.Errorf("%d of %d bytes are left", after, before)
	}
}
