package replica_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/internal/standalone"
	"kvd/replication/node"
	"kvd/replication/version"
	"kvd/replication/wire"
)

const benchValueBytes = 600

// afterLoading waits for the flush and compactions that follow a load, and resets the timer.
func afterLoading(b *testing.B, db *lsm.DB) {
	if err := db.Flush(); err != nil {
		b.Fatal(err)
	}
	for last, same := uint64(0), 0; same < 10; same++ {
		time.Sleep(50 * time.Millisecond)
		if n := db.Metrics().Compactions; n != last {
			last, same = n, 0
		}
	}
	b.ResetTimer()
}

// BenchmarkEmpty purges values that have expired within the same minute.
func BenchmarkEmpty(b *testing.B) {
	db, err := lsm.Open(b.TempDir(), lsm.Options{})
	if err != nil {
		b.Fatal(err)
	}
	defer db.Close()
	r, err := replica.Open("n1", replica.EngineStore{DB: db}, fixture.Placement(3, 3, 0), 1,
		func([]byte) version.Policy { return version.KeepSiblings })
	if err != nil {
		b.Fatal(err)
	}
	value, random := make([]byte, benchValueBytes), rand.NewChaCha8([32]byte{1})
	for i := range b.N {
		_, _ = random.Read(value[:benchValueBytes/2])
		fixture.PutUntil(b, r, i, fmt.Appendf(nil, "session/%08d", i), value, uint64(1+i%replica.MinuteMillis))
	}
	afterLoading(b, db)
	emptied := 0
	due := replica.NewExpiryCursor(time.Hour.Milliseconds(), false)
	for w := replica.PurgeExpired(due, repair.MaxSweepEntries, nil); !due.IsDone(); {
		if r.Do(w); w.Result.Err != nil {
			b.Fatal(w.Result.Err)
		}
		emptied += len(w.Result.Entries)
	}
	b.StopTimer()
	if emptied != b.N {
		b.Fatalf("%d of %d purged", emptied, b.N)
	}
}

// BenchmarkEmptyStandalone is BenchmarkEmpty for a standalone node.
func BenchmarkEmptyStandalone(b *testing.B) {
	db, err := lsm.Open(b.TempDir(), lsm.Options{})
	if err == nil {
		err = errors.Join(node.InitStandalone(db), node.ClaimStandalone(db))
	}
	if err != nil {
		b.Fatal(err)
	}
	defer db.Close()
	p := standalone.Open(db, standalone.Options{})
	value, random := make([]byte, benchValueBytes), rand.NewChaCha8([32]byte{1})
	for i := range b.N {
		_, _ = random.Read(value[:benchValueBytes/2])
		w := standalone.ExpiringWrite{Write: wire.Write{Key: fmt.Appendf(nil, "session/%08d", i), Value: value},
			Expires: uint64(1 + i%replica.MinuteMillis)}
		if err := p.WriteAll(b.Context(), []standalone.ExpiringWrite{w}, lsm.NoSync); err != nil {
			b.Fatal(err)
		}
	}
	afterLoading(b, db)
	for d := replica.NewExpiryCursor(time.Hour.Milliseconds(), true); !d.IsDone(); {
		if err := p.SweepChunk(b.Context(), d, standalone.SweepChunkSize, func() int64 { return d.Until }); err != nil {
			b.Fatal(err)
		}
	}
	b.StopTimer()
	if n := p.ExpiredCount(); n != uint64(b.N) {
		b.Fatalf("%d of %d purged", n, b.N)
	}
}
