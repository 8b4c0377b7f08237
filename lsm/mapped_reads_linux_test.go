package lsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"kvd/cmd/kvprove/testform"
)

const mappedPairs = 5000

func mappedKey(i int) []byte { return fmt.Appendf(nil, "%08d", i) }

func mappedValue(i int) []byte { return bytes.Repeat(mappedKey(i), 10) }

// loadForMapping returns a database whose SSTables are on the real file system. By default, it has no cache.
func loadForMapping(t *testing.T, o Options) (db *DB, dir string) {
	if bits.UintSize < 64 {
		t.Skip("files are not mapped")
	}
	dir = t.TempDir()
	o.CacheBytes = cmp.Or(o.CacheBytes, -1)
	db = mustOpen(t, dir, o)
	t.Cleanup(func() { _ = db.Close() }) // some tests have closed it

	for i := range mappedPairs {
		check(t, db.Put(mappedKey(i), mappedValue(i), NoSync))
	}
	check(t, db.Compact(t.Context(), nil, nil))
	db.disk.measureAfterCleanup()
	for range 1000 {
		check(t, readRandomPair(db))
	}
	return db, dir
}

// readRandomPair reads a pair with a get and with a seek, and fails if either returns a wrong value.
func readRandomPair(db *DB) error {
	i := rand.IntN(mappedPairs)
	value, err := db.Get(mappedKey(i))
	if err != nil {
		return err
	}

	it := db.NewIter(IterOptions{})
	defer it.Close()
	if !it.SeekGE(mappedKey(i)) && it.Err() != nil {
		return it.Err()
	}
	if !bytes.Equal(value, mappedValue(i)) || !bytes.Equal(it.Value(), value) {
		return fmt.Errorf("pair %d: get %q, seek %q", i, value, it.Value())
	}
	return nil
}

// mappingsIn returns the lines of /proc/self/maps for the files in dir.
func mappingsIn(t *testing.T, dir string) (lines []string) {
	maps, err := os.ReadFile("/proc/self/maps")
	check(t, err)
	for line := range strings.Lines(string(maps)) {
		if strings.Contains(line, dir) {
			lines = append(lines, line)
		}
	}
	return lines
}

func TestOptionsThatTurnOffMappedReads(t *testing.T) {
	for _, o := range []Options{{}, {NoMappedReads: true}, {RejectWhenStalled: true}} {
		_, dir := loadForMapping(t, o)
		isMapped := len(mappingsIn(t, dir)) > 0
		if isMapped == (o.NoMappedReads || o.RejectWhenStalled) {
			t.Errorf("mapped: %v, with %+v", isMapped, o)
		}
	}
}

func TestCorruptionUnderAMappingIsReported(t *testing.T) {
	for name, corrupt := range map[string]func(*os.File) error{
		"changed":                 func(f *os.File) error { _, err := f.WriteAt([]byte("xx"), 100); return err },
		"emptied":                 func(f *os.File) error { return f.Truncate(0) },
		"truncated within a page": func(f *os.File) error { return f.Truncate(100) },
	} {
		t.Run(name, func(t *testing.T) {
			db, dir := loadForMapping(t, Options{})
			tables, _ := filepath.Glob(filepath.Join(dir, "*.sst"))
			for _, name := range tables {
				f, err := os.OpenFile(name, os.O_RDWR, 0)
				check(t, err)
				check(t, corrupt(f), f.Close())
			}

			for range 200 { // enough for further checks of the page cache
				_, getErr := db.Get(mappedKey(0))
				_, multiGetErr := db.MultiGet([][]byte{mappedKey(0)})
				it := db.NewIter(IterOptions{})
				it.First()
				for _, err := range []error{getErr, multiGetErr, it.Close()} {
					if _, isCorrupt := errors.AsType[*CorruptError](err); !isCorrupt {
						t.Fatalf("got %v", err)
					}
				}
			}
		})
	}
}

func TestCompactionsAndCloseUnmapBesideReads(t *testing.T) {
	testform.Slow(t)
	db, dir := loadForMapping(t, Options{})
	var reads atomic.Int64
	var readers sync.WaitGroup
	failures := make(chan error, 4)
	for range cap(failures) {
		readers.Go(func() {
			var err error
			for ; err == nil; reads.Add(1) {
				err = readRandomPair(db)
			}
			failures <- err
		})
	}

	for range 5 {
		check(t, db.Put(mappedKey(0), mappedValue(0), NoSync))
		check(t, db.Compact(t.Context(), nil, nil))
		for enough := reads.Load() + 200; reads.Load() < enough && len(failures) == 0; {
			check(t, readRandomPair(db))
		}
	}
	if err := db.Close(); err != nil && !strings.Contains(err.Error(), "iterators") {
		t.Error(err)
	}
	readers.Wait()

	for range cap(failures) {
		// A seek that has begun before Close finds its file closed.
		if err := <-failures; !errors.Is(err, ErrClosed) && !errors.Is(err, os.ErrClosed) {
			t.Error(err)
		}
	}
	if left := mappingsIn(t, dir); len(left) > 0 {
		t.Errorf("still mapped after Close: %q", left)
	}
}

// A mapping would keep the space of a deleted file.
func TestDeletedTableIsUnmapped(t *testing.T) {
	db, dir := loadForMapping(t, Options{})
	check(t, db.Put(mappedKey(0), mappedValue(0), NoSync))
	check(t, db.Compact(t.Context(), nil, nil))
	db.disk.measureAfterCleanup()

	if left := mappingsIn(t, dir); len(left) > 0 {
		t.Errorf("still mapped: %q", left)
	}
}

func TestBlocksAreSmallOnlyWhereReadsAreMapped(t *testing.T) {
	for _, c := range []struct {
		name    string
		options Options
		isSmall bool
	}{
		{"defaults", Options{}, true},
		{"no mapped reads", Options{NoMappedReads: true}, false},
		{"as on a node", Options{RejectWhenStalled: true}, false},
		{"chosen size", Options{BlockBytes: 4096}, false},
		{"zstd", Options{Compression: Zstd}, false},
		{"all fits in the cache", Options{CacheBytes: 256 << 20}, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			db, _ := loadForMapping(t, c.options)
			var blocks uint64
			for _, level := range db.state.Load().version.tables {
				for _, table := range level {
					blocks += table.reader.Load().Properties().Blocks
				}
			}
			// A pair takes about 88 bytes.
			if perBlock := mappedPairs / blocks; (perBlock < 30) != c.isSmall {
				t.Errorf("a block has %d pairs", perBlock)
			}
		})
	}
}
