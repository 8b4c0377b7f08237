package lsm

import (
	"encoding/binary"
	"flag"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"kvd/lsm/ingest"
)

var (
	loadMiB        = flag.Int("load-mib", 256, "MiB of pairs in BenchmarkSortedLoad")
	loadValueBytes = flag.Int("load-value", 1000, "value size in BenchmarkSortedLoad")
)

// BenchmarkSortedLoad compares ingesting sorted pairs, building included, with writing them in
// batches until compaction is quiet. Half of each value is random. written/B is the bytes passed to
// write calls per byte of keys and values (Linux only). For 2 GiB:
//
//	go test ./lsm -run '^$' -bench SortedLoad -benchtime 1x -load-mib 2048
func BenchmarkSortedLoad(b *testing.B) {
	ingestWith := func(o IngestOptions) func(*testing.B, *DB) {
		return func(b *testing.B, db *DB) {
			builder, err := ingest.NewBuilder(filepath.Join(db.dir, "tables"), ingest.Options{})
			if err != nil {
				b.Fatal(err)
			}
			sortedPairs(b, builder.Put)
			paths, err := builder.Finish()
			if err == nil {
				err = db.Ingest(b.Context(), paths, o)
			}
			if err != nil {
				b.Fatal(err)
			}
		}
	}
	for _, c := range []struct {
		name string
		load func(*testing.B, *DB)
	}{
		{"apply", applySorted},
		{"ingest", ingestWith(IngestOptions{})},
		{"ingest-skip-checksums", ingestWith(IngestOptions{SkipChecksums: true})},
	} {
		b.Run(c.name, func(b *testing.B) {
			b.SetBytes(int64(*loadMiB) << 20)
			before := processWrittenBytes()
			for b.Loop() {
				b.StopTimer()
				db := mustOpen(b, b.TempDir(), Options{})
				b.StartTimer()
				c.load(b, db)
				for !isQuiet(db.Metrics()) {
					time.Sleep(time.Millisecond)
				}
				b.StopTimer()
				mustClose(b, db)
				_ = os.RemoveAll(db.dir)
				b.StartTimer()
			}
			if written := processWrittenBytes() - before; written > 0 {
				b.ReportMetric(written/float64(b.N)/float64(int64(*loadMiB)<<20), "written/B")
			}
		})
	}
}

func isQuiet(m Metrics) bool {
	return m.CompactionsRunning+m.MemtablesFrozen == 0 && m.CompactionDebtBytes == 0
}

func applySorted(b *testing.B, db *DB) {
	var batch Batch
	sortedPairs(b, func(key, value []byte) (err error) {
		if batch.Put(key, value); batch.Bytes() >= 1<<20 {
			err = db.Apply(&batch, NoSync)
			batch.Reset()
		}
		return err
	})
	if err := db.Apply(&batch, NoSync); err != nil {
		b.Fatal(err)
	}
	if err := db.Flush(); err != nil {
		b.Fatal(err)
	}
}

func sortedPairs(b *testing.B, put func(key, value []byte) error) {
	key, value, noise := make([]byte, 16), make([]byte, *loadValueBytes), make([]byte, 1<<20+*loadValueBytes)
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise)
	for i := range uint64(*loadMiB) << 20 / uint64(len(key)+len(value)) {
		binary.BigEndian.PutUint64(key[8:], i)
		copy(value[:len(value)/2], noise[i*uint64(len(value))%(1<<20):])
		if err := put(key, value); err != nil {
			b.Fatal(err)
		}
	}
}

// processWrittenBytes returns the bytes that this process has passed to write calls, or 0 if unknown.
func processWrittenBytes() float64 {
	text, _ := os.ReadFile("/proc/self/io")
	_, rest, _ := strings.Cut(string(text), "wchar: ")
	number, _, _ := strings.Cut(rest, "\n")
	n, _ := strconv.ParseFloat(number, 64)
	return n
}
