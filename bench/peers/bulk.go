package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// ingestedTableBytes is the size of the SSTables that are built for an ingestion. It is kvd's
// default.
const ingestedTableBytes = 64 << 20

// bulkReads are the rows that read the database after the bulk load.
var bulkReads = treeRows{
	uniform: rowBulkRead, zipf: rowBulkZipf, seek: rowBulkSeek,
	scan: rowBulkScan, reverse: rowBulkReverse,
}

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
		return s.keys, t.LoadSorted(s.Keys, s.pairs(s.ascending(), 1, 0))
	})
	if err != nil {
		return err
	}

	used := usedNow()
	o.took += s.settleLarge(dir)
	o.used = o.used.plus(usedNow().minus(used))

	// A load that loses pairs must not be reported, and only a full scan finds every loss.
	if _, err := s.scanAll(t, 1, 1, 1, forward); err != nil {
		return err
	}
	s.showRate(rowBulkLoad, o)
	return nil
}

func (s *session) readBulk(t store, dir string) error {
	s.settleLarge(dir)
	if err := s.verify(t, s.ascending(), s.keys, 1, 1); err != nil {
		return err
	}
	s.show(rowBulkTables, float64(diskBytes(dir, overheadFiles...))/1e6)

	return s.readTree(t, bulkReads)
}
