package bench_test

import (
	"errors"
	"flag"
	"fmt"
	"math"
	"testing"

	"kvd/bench"
	"kvd/lsm"
)

var valueFormat bench.ValueFormat

func init() {
	flag.Var(&valueFormat, "value-format", "values that the engine stores: half-random or json")
}

// engine is the storage engine as a target.
type engine struct {
	db         *lsm.DB
	durability lsm.Durability
}

func (e engine) Put(key, value []byte) error { return e.db.Put(key, value, e.durability) }

func (e engine) Get(dst, key []byte) ([]byte, bool, error) {
	v, err := e.db.GetTo(dst, key)
	if errors.Is(err, lsm.ErrNotFound) {
		return dst, false, nil
	}
	return v, err == nil, err
}

func (e engine) Scan(start []byte, n int, fn func(key, value []byte) bool) (int, error) {
	it := e.db.NewIter(lsm.IterOptions{})
	seen := 0
	for ok := seen != n && it.SeekGE(start); ok; ok = seen != n && it.Next() {
		seen++
		if !fn(it.Key(), it.Value()) {
			break
		}
	}
	return seen, errors.Join(it.Err(), it.Close())
}

func (e engine) Settle() error { return e.db.Flush() }
func (e engine) Close() error  { return e.db.Close() }

func openEngine(tb testing.TB, o lsm.Options) *lsm.DB {
	tb.Helper()
	db, err := lsm.Open(tb.TempDir(), o)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() {
		if err := db.Close(); err != nil {
			tb.Error(err)
		}
	})
	return db
}

func mustRun(tb testing.TB, db *lsm.DB, d lsm.Durability, s bench.Spec) *bench.Result {
	tb.Helper()
	s.ValueFormat = valueFormat
	r, err := bench.Run(tb.Context(), engine{db, d}, s)
	if err != nil {
		tb.Fatal(err)
	}
	if n := r.Errors(); n > 0 {
		tb.Fatalf("%s: %d errors, the first: %s", s.Workload, n, r.FirstError)
	}
	return r
}

// Every workload runs on the engine with verified reads. Small memtables keep flushes and
// compactions running throughout.
func TestEngineUnderEveryWorkload(t *testing.T) {
	const keys = 3000
	db := openEngine(t, lsm.Options{MemtableBytes: 64 << 10, CacheBytes: 1 << 20})
	ledger := bench.NewLedger(keys, 1)
	for _, w := range bench.Workloads() {
		if w.Share[bench.Ping] > 0 || w.Changes() || w.Transfers() {
			continue
		}
		ops := uint64(3000)
		if w.ScanMax < 0 {
			ops = 4
		}
		mustRun(t, db, lsm.NoSync, bench.Spec{
			Workload: w.Name, Keys: keys, Ops: ops, Workers: 4, Ledger: ledger,
		})
	}
}

// With one worker, the results of reads depend only on the seed, not on the engine's data layout.
func TestEngineResultsDoNotDependOnOptions(t *testing.T) {
	var hashes []string
	for _, o := range []lsm.Options{
		{}, {MemtableBytes: 256 << 10, BlockBytes: 512, FilterBitsPerKey: -1, CacheBytes: -1},
	} {
		db := openEngine(t, o)
		hash := ""
		for _, name := range []string{"fillrandom", "ycsb-a", "scan", "readmissing", "ycsb-e"} {
			r := mustRun(t, db, lsm.NoSync, bench.Spec{
				Workload: name, Keys: 2000, Ops: 2000, Seed: 3,
			})
			hash += r.Hash + " "
		}
		hashes = append(hashes, hash)
	}
	if hashes[0] != hashes[1] {
		t.Errorf("hashes %s and %s", hashes[0], hashes[1])
	}
}

// BenchmarkEngine runs each workload on the operating system's file system. One operation is one
// operation of the workload; fills start from an empty database. The flag -value-format selects the
// values.
func BenchmarkEngine(b *testing.B) {
	const keys = 50_000
	write := func(name string, d lsm.Durability, workers int) {
		title := name
		if d == lsm.Sync {
			title = "sync"
		}
		b.Run(fmt.Sprintf("%s/writers=%d", title, workers), func(b *testing.B) {
			db := openEngine(b, lsm.Options{})
			space := max(keys, uint64(b.N))
			if name == "overwrite" {
				mustRun(b, db, d, bench.Spec{Workload: "fillrandom", Keys: space})
			}
			measured(b, db, d, bench.Spec{Workload: name, Keys: space, Workers: workers})
			if log := db.Metrics().Log; d == lsm.Sync && workers > 1 {
				b.ReportMetric(float64(log.Records)/float64(log.Syncs), "records/sync")
			}
		})
	}
	write("fillseq", lsm.NoSync, 1)
	write("fillrandom", lsm.NoSync, 1)
	write("fillrandom", lsm.NoSync, 16)
	write("overwrite", lsm.NoSync, 1)
	for _, workers := range []int{1, 16, 256} {
		write("fillrandom", lsm.Sync, workers)
	}

	db := openEngine(b, lsm.Options{})
	mustRun(b, db, lsm.NoSync, bench.Spec{Workload: "fillrandom", Keys: keys})
	for _, name := range []string{
		"readrandom", "readmissing", "readzipfian", "scan", "fullscan",
	} {
		b.Run(name, func(b *testing.B) {
			measured(b, db, lsm.NoSync, bench.Spec{Workload: name, Keys: keys})
		})
	}

	b.Run("beyond-cache", benchmarkBeyondCache)
}

// benchmarkBeyondCache reads a database with default options that is five times as large as its
// block cache, so most reads must fetch a block from the page cache and decompress it.
func benchmarkBeyondCache(b *testing.B) {
	keys := uint64(3_000_000)
	if testing.Short() {
		keys = 50_000
	}
	db := openEngine(b, lsm.Options{})
	ingestPairs(b, db, keys)

	// A cache that is not yet full evicts nothing, so its misses would be too cheap.
	mustRun(b, db, lsm.NoSync, bench.Spec{Workload: "readrandom", Keys: keys, Ops: keys / 30})

	stream := uint32(0)
	read := func(name string, s bench.Spec) {
		b.Run(name, func(b *testing.B) {
			stream++ // the keys of an earlier run may still be cached
			s.Keys, s.Stream = keys, stream
			measured(b, db, lsm.NoSync, s)
		})
	}
	read("readrandom", bench.Spec{Workload: "readrandom"})
	read("seek10", bench.Spec{Workload: "scan", ScanKeys: 11}) // the first pair and ten steps
}

// ingestPairs loads the keys that a fill would write, with values of 100 bytes.
func ingestPairs(b *testing.B, db *lsm.DB, keys uint64) {
	b.Helper()
	space, err := bench.NewKeyspace(keys, bench.DefaultKeyBytes, 0)
	if err != nil {
		b.Fatal(err)
	}
	values := bench.NewValues(valueFormat, 100, 0)

	build := func(w lsm.IngestWriter) error {
		var key, value []byte
		for i := range keys {
			n := space.Loaded(i)
			key = space.AppendKey(key[:0], n)
			value = values.Append(value[:0], n, 1)
			if err := w.Put(key, value); err != nil {
				return err
			}
		}
		return nil
	}
	o := lsm.IngestOptions{Build: build, SkipChecksums: true}
	if err := db.Ingest(b.Context(), nil, o); err != nil {
		b.Fatal(err)
	}
}

// measured makes b.N operations and reports the tail beside the mean.
func measured(b *testing.B, db *lsm.DB, d lsm.Durability, s bench.Spec) {
	b.Helper()
	s.Ops = uint64(b.N)
	b.ResetTimer()
	r := mustRun(b, db, d, s)
	b.StopTimer()
	o := r.Operations[0]
	b.ReportMetric(1e9*r.Seconds/float64(o.Ops), "ns/op") // without set-up and settling
	b.ReportMetric(1e3*o.P99Micros, "p99-ns")
	b.ReportMetric(math.Round(r.AllocsPerOp), "allocs/op")
	if o.Entries > 0 {
		b.ReportMetric(1e9*r.Seconds/float64(o.Entries), "ns/pair")
	}
}
