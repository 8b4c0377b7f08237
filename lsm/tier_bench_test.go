package lsm

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/tier"
)

var (
	coldBytes     = flag.Int64("cold-bytes", 64<<20, "size of the data of BenchmarkCold")
	coldOverwrite = flag.Duration("cold-overwrite", 0, "how long BenchmarkCold overwrites in the end")
)

// BenchmarkCold loads pairs of 1 KB, of which nine tenths are never read, moves those to a directory,
// and prints what the disk has left, how many requests reads cost, and how long hot reads take
// beside those of a copy without a tier, in turn. With -cold-overwrite keys are then overwritten at
// random, as in BenchmarkColdWrites; in the copy for a quarter of the time, to save room.
func BenchmarkCold(b *testing.B) {
	for _, c := range []struct {
		name       string
		moves      bool
		partitions int // each begins with what is read, as a cluster has a prefix
	}{{"stays", false, 1}, {"moves", true, 1}, {"partitions", true, 4}} {
		b.Run(c.name, func(b *testing.B) {
			for b.Loop() {
				benchmarkCold(b, int(*coldBytes/1000), c.moves, c.partitions)
			}
			b.ReportMetric(0, "ns/op") // omits it: an iteration includes the setup
		})
	}
}

func benchmarkCold(b *testing.B, pairs int, moves bool, partitions int) {
	pairs -= pairs % (10 * partitions)
	hot := pairs / 10
	key := func(i int) []byte { // hot ones first
		first, i := 0, i
		if i >= hot {
			first, i = hot/partitions, i-hot
		}
		return wideKey(i%partitions*(pairs/partitions) + first + i/partitions)
	}
	dir := b.TempDir()
	store, err := tier.OpenDir(filepath.Join(dir, "store"))
	if err != nil {
		b.Fatal(err)
	}
	defer store.Close()
	o := Options{ScrubPeriod: -1, CacheBytes: 8 << 20,
		Tier: Tier{Store: store, After: later / 2, Keep: later / 4, CacheBytes: 16 << 20}}
	db := mustOpen(b, filepath.Join(dir, "db"), o)
	defer mustClose(b, db)
	value, r := make([]byte, 990), rand.New(rand.NewPCG(1, 2))
	put := func(i int) {
		for j := 0; j+8 <= len(value); j += 8 {
			x := r.Uint64()
			for k := range 8 {
				value[j+k] = byte(x >> (8 * k))
			}
		}
		if err := db.Put(key(i), value, NoSync); err != nil {
			b.Fatal(err)
		}
	}
	for i := range pairs {
		put(i)
	}
	if err := db.Compact(b.Context(), nil, nil); err != nil {
		b.Fatal(err)
	}
	plainDir := filepath.Join(dir, "plain")
	if err := db.Checkpoint(plainDir); err != nil { // the same files, so the same pages in memory
		b.Fatal(err)
	}
	plain := mustOpen(b, plainDir, Options{ScrubPeriod: -1, CacheBytes: o.CacheBytes})
	read := func(db *DB, from, to, n int) time.Duration { // the median
		var took []time.Duration
		for range n {
			began := time.Now()
			if _, err := db.GetTo(value[:0], key(from+r.IntN(to-from))); err != nil {
				b.Fatal(err)
			}
			took = append(took, time.Since(began))
		}
		slices.Sort(took)
		return took[n/2]
	}
	db.tiering.token <- struct{}{}    // nothing moves by itself before that is measured
	db.agedAtOpen.Add(seconds(later)) // all was read long ago
	read(db, 0, hot, hot)
	whole := diskUsage(b, filepath.Join(dir, "db"))
	<-db.tiering.token
	began := time.Now()
	if moves {
		if err := db.tiering.moveTables(b.Context(), db.age()); err != nil {
			b.Fatal(err)
		}
	}
	for d := time.Now().Add(time.Minute); time.Now().Before(d); time.Sleep(10 * time.Millisecond) {
		files, err := datadir.ListFiles(db.opts.FS, db.dir, datadir.FileTable)
		if cold, all := db.countCold(); err == nil && len(files) == all-cold {
			break
		}
	}
	reportIfMoved := func(n float64, unit string) {
		if moves {
			b.ReportMetric(n, unit)
		}
	}
	reportIfMoved(time.Since(began).Seconds(), "move-s")
	reportIfMoved(float64(db.Metrics().Tier.Bytes)/1e6, "MB-out")
	reportIfMoved(100*float64(diskUsage(b, filepath.Join(dir, "db")))/float64(whole), "%-of-disk")
	requests := db.tiering.cache.Requests.Load()
	var ratios []float64
	for range 100 {
		ratios = append(ratios, float64(read(db, 0, hot, 2000))/float64(read(plain, 0, hot, 2000)))
	}
	slices.Sort(ratios)
	b.ReportMetric(ratios[len(ratios)/2], "hot-read-ratio")
	reportIfMoved(float64(db.tiering.cache.Requests.Load()-requests)/200_000, "requests/hot-read")

	requests = db.tiering.cache.Requests.Load()
	read(db, pairs/2, pairs/2+1, 1)
	reportIfMoved(float64(db.tiering.cache.Requests.Load()-requests), "requests/cold-read")
	requests = db.tiering.cache.Requests.Load()
	for range 10_000 {
		_, _ = db.Get(append(key(hot+r.IntN(pairs-hot)), 'x'))
	}
	reportIfMoved(float64(db.tiering.cache.Requests.Load()-requests)/10_000, "requests/absent-key")

	overwrite := func(db *DB, name string, d time.Duration) {
		if d > 0 {
			w := &coldWriter{db: db, moves: db != plain, pairs: pairs, rand: r, value: value}
			w.write(b, d)
			w.report(b, name)
		}
	}
	overwrite(plain, "without-", *coldOverwrite/4)
	mustClose(b, plain)
	if err := os.RemoveAll(plainDir); err != nil {
		b.Fatal(err)
	}
	overwrite(db, "with-", *coldOverwrite)
}

// wideKey keeps the order of the numbers of any load.
func wideKey(i int) []byte { return fmt.Appendf(nil, "key%09d", i) }

func diskUsage(b *testing.B, dir string) (n int64) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		b.Fatal(err)
	}
	for _, e := range entries {
		if info, err := e.Info(); err == nil && filepath.Ext(e.Name()) != datadir.LogSuffix {
			n += info.Size()
		}
	}
	return n
}
