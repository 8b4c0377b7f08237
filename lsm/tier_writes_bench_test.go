package lsm

import (
	"context"
	"flag"
	"math/rand/v2"
	"path/filepath"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/tier"
)

var coldWindow = flag.Duration("cold-window", time.Second, "how long BenchmarkColdWrites writes in turn")

// BenchmarkColdWrites overwrites keys at random in two databases in turn, of which one has a tier:
// all its tables begin there, and further ones move there for as long as writes continue. It prints
// how many writes of each took longer than 50 ms, and the slowest.
func BenchmarkColdWrites(b *testing.B) {
	for b.Loop() {
		var writers [2]*coldWriter
		for i := range writers {
			writers[i] = newColdWriter(b, int(*coldBytes/1000), i == 1)
			defer mustClose(b, writers[i].db)
		}
		for i := range 6 {
			w := writers[(i+i/2)%2] // each as often the first
			w.write(b, *coldWindow/testform.Size[time.Duration](10, 1, 1))
			b.Logf("tier %-5v %7d writes, %3d over 50 ms, slowest %v; %d tables moved so far",
				w.moves, w.last.writes, w.last.slow, w.last.slowest.Round(time.Millisecond/10),
				w.db.Metrics().Tier.MovedOut)
		}
		for i, name := range []string{"without-", "with-"} {
			writers[i].report(b, name)
		}
	}
	b.ReportMetric(0, "ns/op") // omits it: an iteration writes for a fixed time
}

func (w *coldWriter) report(b *testing.B, name string) {
	b.ReportMetric(float64(w.all.writes), name+"writes")
	b.ReportMetric(float64(w.all.slow), name+"over-50ms")
	b.ReportMetric(float64(w.all.slowest)/1e6, name+"slowest-ms")
}

type coldWriter struct {
	db    *DB
	moves bool
	pairs int
	age   int64
	rand  *rand.Rand
	value []byte

	last, all writeTimes
}

type writeTimes struct {
	writes, slow int
	slowest      time.Duration
}

func (t *writeTimes) add(o writeTimes) {
	t.writes += o.writes
	t.slow += o.slow
	t.slowest = max(t.slowest, o.slowest)
}

func newColdWriter(b *testing.B, pairs int, moves bool) *coldWriter {
	dir, o := b.TempDir(), Options{ScrubPeriod: -1}
	if moves {
		store, err := tier.OpenDir(filepath.Join(dir, "store"))
		if err != nil {
			b.Fatal(err)
		}
		b.Cleanup(func() { _ = store.Close() })
		o.Tier = Tier{Store: store, After: later / 2, Keep: later / 4, CacheBytes: 16 << 20}
	}
	w := &coldWriter{db: mustOpen(b, filepath.Join(dir, "db"), o), moves: moves, pairs: pairs,
		rand: rand.New(rand.NewPCG(1, 2)), value: make([]byte, 990)}
	for i := range pairs {
		w.put(b, i)
	}
	if err := w.db.Compact(b.Context(), nil, nil); err != nil {
		b.Fatal(err)
	}
	w.move(b, b.Context())
	return w
}

// put returns how long the write took.
func (w *coldWriter) put(b *testing.B, i int) time.Duration {
	for j := 0; j+8 <= len(w.value); j += 8 {
		x := w.rand.Uint64()
		for k := range 8 {
			w.value[j+k] = byte(x >> (8 * k))
		}
	}
	key, began := wideKey(i), time.Now()
	if err := w.db.Put(key, w.value, NoSync); err != nil {
		b.Fatal(err)
	}
	return time.Since(began)
}

// move moves all tables that there are, and deletes the objects of those that are gone.
func (w *coldWriter) move(b *testing.B, ctx context.Context) {
	if !w.moves {
		return
	}
	w.age += seconds(later)
	if err := w.db.tiering.moveTables(ctx, w.db.age()+w.age); err != nil && ctx.Err() == nil {
		b.Error(err)
	}
}

func (w *coldWriter) write(b *testing.B, d time.Duration) {
	ctx, cancel := context.WithCancel(b.Context())
	moved := make(chan struct{})
	go func() {
		defer close(moved)
		for ctx.Err() == nil {
			w.move(b, ctx)
			time.Sleep(10 * time.Millisecond)
		}
	}()
	w.last = writeTimes{}
	for end := time.Now().Add(d); time.Now().Before(end); {
		took := w.put(b, w.rand.IntN(w.pairs))
		w.last.add(writeTimes{1, 0, took})
		if took > 50*time.Millisecond {
			w.last.slow++
		}
	}
	w.all.add(w.last)
	cancel()
	<-moved
	awaitMerges(w.db)
}
