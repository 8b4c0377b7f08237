package main

import (
	"fmt"
	"slices"
	"syscall"
	"time"

	"kvd/bench"
)

// longestSettle bounds the wait for background work after writing a database larger than memory.
const longestSettle = time.Hour

// largeReads are the rows that read a database larger than memory.
var largeReads = []struct {
	row     string
	readers int
}{{rowLargeRead1, 1}, {rowLargeRead16, 16}, {rowLargeRead64, 64}}

// stageLarge loads, reads and overwrites a database larger than memory. Only the load touches all
// of the data, so the reads measure the cost of fetching blocks from disk.
func (s *session) stageLarge(open opener) error {
	return s.fresh(open, s.base, "large", func(t store, dir string) error {
		if err := s.loadLarge(t, dir, rowLargeLoad); err != nil {
			return err
		}
		if err := s.readLarge(t, dir); err != nil {
			return err
		}
		s.fact(factRSS, residentMegabytes())
		if !s.wants(sustainedRows(rowLargeOverwrite)...) {
			return nil
		}
		return s.overwriteLarge(t, dir, rowLargeOverwrite)
	})
}

// loadLarge puts every key in random order and waits for background work to finish. It reports the
// rate as row, unless row is empty.
func (s *session) loadLarge(t store, dir, row string) error {
	whole := true
	all, err := s.amplify(dir, "load", func() (outcome, error) {
		o, err := s.write(t, 1, s.shuffled(), 1, s.Cap)
		if err != nil || o.ops == s.keys {
			return o, err
		}
		whole = false
		s.note("the load was cut off after %v, the rest was loaded in bulk", s.Cap)
		err = s.rest(t, s.shuffled(), 1, o.ops)
		o.ops = s.keys
		return o, err
	})
	if err != nil {
		return err
	}
	if whole && row != "" {
		s.showRate(row, all)
	}
	return s.verify(t, s.shuffled(), s.keys, 1, 1)
}

// readLarge warms the caches with random reads for s.Cell, and then measures each number of
// readers.
func (s *session) readLarge(t store, dir string) error {
	if !s.wants(rowLargeRead1, rowLargeRead16, rowLargeRead64, rowLargeMultiGet) {
		return nil
	}
	written := writtenBytes()
	defer func() {
		if n := writtenBytes() - written; n > 1<<20 {
			s.note("wrote %d MB during the reads, so the load had not finished", n/1e6)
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

// multiGetLarge measures the keys per second that one reader gets with MultiGet. Of the linked
// engines, only kvd has such a call.
func (s *session) multiGetLarge(t store) error {
	kvd, ok := t.(*kvdStore)
	if !ok || !s.wants(rowLargeMultiGet) {
		return nil
	}
	numbers, keys := make([]bench.Number, multiGetKeys), make([][]byte, multiGetKeys)
	o, err := s.readFor(t, 1, s.Cell, 1, 1, false, func(r *reader) error {
		for i := range keys {
			numbers[i] = r.space.Loaded(r.random.Uint64N(r.keys))
			keys[i] = r.space.AppendKey(keys[i][:0], numbers[i])
		}
		values, err := kvd.db.MultiGet(keys)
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

func (s *session) overwriteLarge(t store, dir, row string) error {
	o, err := s.amplify(dir, "overwrite", func() (outcome, error) {
		unwatch := s.watch()
		o, err := s.overwriteFor(t, 2, s.Sustain)
		for _, w := range o.slow {
			s.emit(record{Name: watchSlow, Value: w.from, Took: w.seconds()})
		}
		unwatch()
		if err != nil {
			return o.outcome, err
		}
		s.showRate(row, o.outcome)
		s.showSteady(row, o)
		return o.outcome, nil
	})
	if err != nil {
		return err
	}
	s.showRate(row+quietSuffix, o)
	return s.verify(t, s.shuffled(), s.keys, 1, 2)
}

// amplify runs fn, which writes, and waits for background work to finish. It reports the write
// amplification (bytes sent to the device per byte that fn wrote) and the space amplification
// (bytes on disk per byte of live data). The returned outcome includes the background work.
func (s *session) amplify(dir, what string, fn func() (outcome, error)) (outcome, error) {
	written := writtenBytes()
	o, err := fn()
	if err != nil {
		return o, err
	}
	used := usedNow()
	took, ok := settle(dir, longestSettle)
	if !ok {
		s.note("still busy %v after the %s", took, what)
	}
	o.took += took
	o.used = o.used.plus(usedNow().minus(used))
	pair := float64(bench.DefaultKeyBytes + s.ValueBytes)
	s.fact(what+settleSuffix, took.Seconds())
	s.fact(what+writeSuffix, float64(writtenBytes()-written)/(pair*float64(max(o.ops, 1))))
	s.fact(what+spaceSuffix, float64(diskBytes(dir))/(pair*float64(s.keys)))
	syscall.Sync() // keep writeback from competing with later reads
	return o, nil
}

// writtenBytes returns the bytes that this process and its reaped children have sent to the device.
// It excludes pages of files that were deleted before writeback.
func writtenBytes() int64 {
	return int64(number(field("/proc/self/io", "write_bytes")) -
		number(field("/proc/self/io", "cancelled_write_bytes")))
}
