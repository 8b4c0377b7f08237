package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"kvd/bench"
)

// longestSettle bounds the wait for background work after writing a database larger than memory.
const longestSettle = time.Hour

// maxReaders is the highest number of concurrent readers in any row.
const maxReaders = 64

// largeReads are the rows that read a database larger than memory.
var largeReads = []struct {
	row     string
	readers int
}{{rowLargeRead1, 1}, {rowLargeRead16, 16}, {rowLargeRead64, maxReaders}}

// stageLarge loads, reads and overwrites a database larger than memory. Only the load touches all
// of the data, so the reads measure the cost of fetching blocks from disk.
func (s *session) stageLarge(open opener) error {
	return s.fresh(open, s.base, "large", func(t store, dir string) error {
		if err := s.loadLarge(t, dir); err != nil {
			return err
		}
		if err := s.readLarge(t, dir); err != nil {
			return err
		}
		s.fact(factRSS, residentMegabytes())
		if !s.wants(rowNames(overwriteLines())...) {
			return nil
		}
		return s.overwriteLarge(t, dir)
	})
}

// stagePaged reads a database that is many times larger than memory. Round 0 loads it instead.
func (s *session) stagePaged(open opener) error {
	dir := filepath.Join(s.Dir, "paged")
	if s.Round == 0 {
		return s.loadPaged(open, dir)
	}
	if err := evictFiles(dir); err != nil {
		return err
	}

	debug.FreeOSMemory()
	t, err := open(dir, s.base)
	if err != nil {
		return fmt.Errorf("open: %w", err)
	}

	s.settleLarge(dir)
	err = s.readLarge(t, dir)
	s.fact(factRSS, residentMegabytes())
	return errors.Join(err, t.Close())
}

// loadOnce runs round 0 of stagePaged for each engine, without a memory limit.
func (p *plan) loadOnce(ctx context.Context) error {
	for _, name := range p.engines {
		c := p.config
		c.Engine = name
		c.Dir = filepath.Join(p.Dir, name)
		c.Limit = 0
		progressf("%-10s loading", name)
		if _, err := runSession(ctx, c, func(record) {}); err != nil {
			return fmt.Errorf("load %s: %w", name, err)
		}
	}
	return nil
}

// loadPaged writes all keys in ascending order, which needs little compaction. It then writes a
// random 1% of them again, so that a read has to consult the upper levels too.
func (s *session) loadPaged(open opener, dir string) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	t, err := open(dir, s.base)
	if err != nil {
		return err
	}
	// rest writes the keys of an order, here with version 1, from the given position to the end.
	if err = s.rest(t, s.ascending(), 1, 0); err == nil {
		err = s.rest(t, s.shuffled(), 1, s.keys-s.keys/100)
	}
	s.settleLarge(dir)
	return errors.Join(err, t.Close())
}

// evictFiles removes the files in dir from the page cache. The pages that an earlier round has read
// would not count toward the memory limit of this one.
func evictFiles(dir string) (failed error) {
	syscall.Sync()
	walk(dir, func(path string, _ os.FileInfo) {
		f, err := os.Open(path)
		if err == nil {
			err = errors.Join(unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED), f.Close())
		}
		failed = errors.Join(failed, err)
	})
	return failed
}

// loadLarge puts every key in random order and waits for background work to finish.
func (s *session) loadLarge(t store, dir string) error {
	before := writeCostNow(dir)
	o, err := s.write(t, 1, s.shuffled(), 1, s.Cap)
	if err != nil {
		return err
	}
	if o.ops < s.keys {
		s.note("the load was cut off after %v, the rest was loaded in bulk", s.Cap)
		return s.finishLoad(t, dir, o.ops)
	}
	s.showSettled(rowLargeLoad, dir, before, o)
	return s.verify(t, s.shuffled(), s.keys, 1, 1)
}

// finishLoad completes a load that has written done keys, without measuring it.
func (s *session) finishLoad(t store, dir string, done uint64) error {
	if err := s.rest(t, s.shuffled(), 1, done); err != nil {
		return err
	}
	s.settleLarge(dir)
	syscall.Sync() // keep writeback from competing with later reads
	return s.verify(t, s.shuffled(), s.keys, 1, 1)
}

// readLarge warms the caches with random reads for s.Cell, and then measures each number of
// readers. All values must have version 1, which is the range 1, 1 in the calls of readFor.
func (s *session) readLarge(t store, dir string) error {
	if !s.wants(rowLargeRead1, rowLargeRead16, rowLargeRead64, rowLargeMultiGet) {
		return nil
	}

	written := writtenBytes()
	defer func() {
		if n := writtenBytes() - written; n > 1<<20 {
			s.note("wrote %.0f MB during the reads, so the load had not finished", n/1e6)
		}
	}()

	if _, err := s.readFor(t, 16, s.Cell, 1, 1, false, readUniform); err != nil {
		return err
	}

	for _, c := range largeReads {
		if !s.wants(c.row) {
			continue
		}
		before := readCostNow(dir)
		o, err := s.readFor(t, c.readers, s.Cell, 1, 1, false, readUniform)
		if err != nil {
			return fmt.Errorf("%s: %w", c.row, err)
		}
		s.showRate(c.row, o)
		if c.row == rowLargeRead16 {
			s.showReadCost(dir, before, float64(o.ops))
		}
	}

	return s.multiGetLarge(t)
}

// multiGetKeys is the number of keys in one call of the MultiGet row.
const multiGetKeys = 64

// multiGetter is implemented by stores with batched reads. It has one caller at a time, and the
// values are valid until the next call.
type multiGetter interface {
	MultiGet(keys [][]byte) ([][]byte, error)
}

// multiGetLarge measures the keys per second that one reader gets with MultiGet.
func (s *session) multiGetLarge(t store) error {
	if !s.wants(rowLargeMultiGet) {
		return nil
	}

	numbers := make([]bench.Number, multiGetKeys)
	keys := make([][]byte, multiGetKeys)
	o, err := s.readFor(t, 1, s.Cell, 1, 1, false, func(r *reader) error {
		for i := range keys {
			numbers[i] = r.space.Loaded(r.random.Uint64N(r.keys))
			keys[i] = r.space.AppendKey(keys[i][:0], numbers[i])
		}
		values, err := t.(multiGetter).MultiGet(keys)
		if err != nil {
			return err
		}
		if i := slices.IndexFunc(values, func(v []byte) bool { return v == nil }); i >= 0 {
			return fmt.Errorf("peers: key %s was written and is not there", keys[i])
		}
		i := r.count % multiGetKeys
		return r.check(numbers[i], values[i])
	})

	if err != nil {
		return fmt.Errorf("%s: %w", rowLargeMultiGet, err)
	}

	o.ops *= multiGetKeys
	s.showRate(rowLargeMultiGet, o)
	return nil
}

// overwriteLarge overwrites random keys with version 2 for s.Sustain. Meanwhile the parent process
// records the pauses of the machine, so that slow writes can be attributed; see hiccup.go.
func (s *session) overwriteLarge(t store, dir string) error {
	before := writeCostNow(dir)
	unwatch := s.watch()
	o, err := s.overwriteFor(t, 2, s.Sustain)
	for _, w := range o.slow {
		s.emit(record{Name: watchSlow, Value: w.from, Took: w.seconds()})
	}
	unwatch()
	if err != nil {
		return err
	}
	s.showRate(rowLargeOverwrite, o.outcome)
	s.showSteady(rowLargeOverwrite, o)
	s.showSettled(rowLargeOverwrite+quietSuffix, dir, before, o.outcome)
	return s.verify(t, s.shuffled(), s.keys, 1, 2)
}

// settleLarge waits for background work to finish, and returns how long that took.
func (s *session) settleLarge(dir string) time.Duration {
	took, ok := settle(dir, longestSettle)
	if !ok {
		s.note("still busy %v after the last write", took)
	}
	return took
}
