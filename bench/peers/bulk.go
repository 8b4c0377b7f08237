package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// ingestedTableBytes is the size of the SSTables that the stores of Pebble and RocksDB build in
// LoadSorted. It is kvd's default.
const ingestedTableBytes = 64 << 20

// bulkReads are the rows that read the database after the bulk load.
var bulkReads = treeRows{
	uniform: rowBulkRead, zipf: rowBulkZipf, seek: rowBulkSeek,
	scan: rowBulkScan, reverse: rowBulkReverse,
}

// bulkLines returns the rows of the bulk stage. The last field is row.cost: lower is better.
func bulkLines() []row {
	return []row{
		{rowBulkLoad, "sorted bulk load (pairs)", false},
		{rowBulkRead, "readrandom, bulk-loaded", false},
		{rowBulkZipf, "readzipfian, bulk-loaded", false},
		{rowBulkSeek, "seek + 10 next, bulk-loaded", false},
		{rowBulkScan, "full scan, bulk-loaded (pairs)", false},
		{rowBulkReverse, "reverse scan, bulk-loaded (pairs)", false},
		{rowBulkTables, "MB of data files, bulk-loaded", true},
	}
}

// stageBulk loads sorted pairs through the engine's bulk path, reopens the database and reads it.
func (s *session) stageBulk(open opener) error {
	if !s.wants(rowNames(bulkLines())...) {
		return nil
	}

	dir := filepath.Join(s.Dir, "bulk")
	defer os.RemoveAll(dir)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}

	o := s.base
	o.Bulk = true
	for _, phase := range []func(t store, dir string) error{s.loadBulk, s.readBulk} {
		t, err := open(dir, o)
		if err != nil {
			return fmt.Errorf("bulk: open: %w", err)
		}
		err = phase(t, dir)
		if err := errors.Join(err, t.Close()); err != nil {
			return fmt.Errorf("bulk: %w", err)
		}
	}
	return nil
}

// loadBulk times the load until the data is durable and background work has finished.
func (s *session) loadBulk(t store, dir string) error {
	o, err := parallel(1, func(int, time.Time) (uint64, error) {
		// The pairs have version 1, and begin at position 0. s.Keys is s.keys as an int.
		return s.keys, t.LoadSorted(s.Keys, s.pairs(s.ascending(), 1, 0))
	})
	if err != nil {
		return err
	}

	// Add the duration and the CPU time of the background work to those of the load.
	used := usedNow()
	o.took += s.settleLarge(dir)
	o.used = o.used.plus(usedNow().minus(used))

	// A load that loses pairs must not be reported, and only a full scan finds every loss. It has
	// one reader, and accepts only version 1.
	if _, err := s.scanAll(t, 1, 1, 1, forward); err != nil {
		return err
	}
	s.showRate(rowBulkLoad, o)
	return nil
}

// readBulk verifies that a sample of the keys has version 1, and then measures the disk space and
// the reads.
func (s *session) readBulk(t store, dir string) error {
	s.settleLarge(dir)
	if err := s.verify(t, s.ascending(), s.keys, 1, 1); err != nil {
		return err
	}
	s.show(rowBulkTables, float64(diskBytes(dir, overheadFiles...))/1e6)

	return s.readTree(t, bulkReads)
}
