package replica_test

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/version"
)

// BenchmarkPull copies a partition from one engine to another, as when a node joins, without cores
// or a network. Pages are read, merged and synced concurrently.
func BenchmarkPull(b *testing.B) {
	for _, valueBytes := range []int{100, 1000, 100_000} {
		b.Run(fmt.Sprint(valueBytes), func(b *testing.B) {
			partBytes := testform.Size(8<<20, 256<<20, 256<<20)
			source := benchReplica(b)
			total := fillPartition(b, source, valueBytes, partBytes)
			b.SetBytes(int64(total))
			b.ResetTimer()
			for range b.N {
				b.StopTimer()
				target := benchReplica(b)
				b.StartTimer()
				if n := copyPartition(b, source, target); n != total {
					b.Fatalf("%d bytes of %d", n, total)
				}
			}
		})
	}
}

func benchReplica(b *testing.B) *replica.Replica {
	db, err := lsm.Open(b.TempDir(), lsm.Options{})
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { _ = db.Close() })
	r, err := replica.Open("n1", replica.EngineStore{DB: db}, fixture.Placement(3, 3, 0), 1,
		func([]byte) version.Policy { return version.KeepSiblings })
	if err != nil {
		b.Fatal(err)
	}
	return r
}

// fillPartition writes objects of partition 1 in the order of their keys, a hundred at a time.
func fillPartition(b *testing.B, r *replica.Replica, valueBytes, partBytes int) (total int) {
	rng := rand.New(rand.NewPCG(1, 1))
	value := make([]byte, valueBytes)
	var batch lsm.Batch
	for i := 0; total < partBytes; i++ {
		for at := 0; at+8 <= len(value)/2; at += 8 { // half of it does not compress
			binary.LittleEndian.PutUint64(value[at:], rng.Uint64())
		}
		key := fmt.Appendf(nil, "user%012d", i)
		o := version.Object{}.Update(nil, version.Sibling{
			Dot: version.Dot{Actor: version.MakeActor(7, 1), Seq: uint64(i + 1)}, Stamp: 1 << 56, Value: value,
		}, version.KeepSiblings).AppendTo(nil)
		total += len(key) + len(o)
		batch.Put(replica.DataKey(1, key), o)
		if i%100 == 99 || total >= partBytes {
			if err := r.Store().Apply(&batch); err != nil {
				b.Fatal(err)
			}
			batch.Reset()
		}
	}
	if err := r.Store().Sync(lsm.Sync); err != nil {
		b.Fatal(err)
	}
	return total
}

func copyPartition(b *testing.B, source, target *replica.Replica) (total int) {
	pages, taken := make(chan []replica.Entry, 16), make(chan struct{}, 16)
	go func() {
		defer close(pages)
		for more, next := true, []byte(nil); more; {
			w := replica.ReadMissing(1, replica.StreamStep{Root: replica.UnknownRoot}, next, nil, repair.PullAhead, nil)
			source.Do(w)
			if w.Result.Err != nil {
				b.Error(w.Result.Err)
			}
			pages <- w.Result.Entries
			more, next = w.Result.More, w.After
		}
	}()
	synced := make(chan struct{})
	go func() {
		defer close(synced)
		for range taken {
			for len(taken) > 0 {
				<-taken
			}
			if err := target.Store().Sync(lsm.Sync); err != nil {
				b.Error(err)
			}
		}
	}()
	for page := range pages {
		w := replica.MergePage(1, replica.StreamStep{}, nil)
		w.Entries = page
		target.Do(w)
		if w.Result.Err != nil {
			b.Error(w.Result.Err)
		}
		for i := range page {
			total += len(page[i].Key) + len(page[i].Object)
		}
		taken <- struct{}{}
	}
	close(taken)
	<-synced
	return total
}
