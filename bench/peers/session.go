package main

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"time"

	"kvd/bench"
)

// config describes what to run. It is passed to child processes as JSON.
type config struct {
	Engine         string
	Round          int
	Keys           int
	ValueBytes     int
	CacheBytes     int64
	MemtableBytes  int64
	Rows           selection
	Cell           time.Duration // duration of each time-based row
	Cap            time.Duration // time limit of each count-based row
	Dir            string
	Seed           uint64
	Pretouch       int64 // if nonzero, only touch this many bytes and run no engine
	Large          bool  // run the larger-than-memory rows instead of the usual ones
	Paged          bool  // with Large: see settings.PagedIndexes, and stagePaged
	Defaults       bool  // run only the bulk rows, with settings.Defaults
	Sustain        time.Duration
	Pace           float64       // writes per second of a paced writer
	Limit          int64         // bytes of memory a session may use; 0: no limit
	DataBytes      int64         // size of the keys and values in the sustained and Raft log rows
	Passes         int           // overwrites per key in the sustained rows
	Rest           time.Duration // idle time before the size at rest is measured
	RocksDBOptions string
}

// valueFormat returns JSON for the rows with default options. Their reads miss the block cache, so
// the time that a block takes to decompress must be that of an application's data.
func (c *config) valueFormat() bench.ValueFormat {
	if c.Defaults {
		return bench.JSON
	}
	return bench.HalfRandom
}

// session runs one engine for one round, in its own process.
//
// Its stages write values with a version, which is 1 for a load, and read them with the range of
// versions that is valid; see data. A call that ends in 1, 1 thus accepts only loaded values.
type session struct {
	config
	*data
	engine *engine
	emit   func(record)
	base   settings
}

func newSession(c config) (*session, error) {
	e, err := engineNamed(c.Engine)
	if err != nil {
		return nil, err
	}

	d, err := newData(c)
	if err != nil {
		return nil, err
	}

	s := &session{config: c, data: d, engine: e}
	s.base = settings{
		Class: e.loadClass(), CacheBytes: c.CacheBytes, MemtableBytes: c.MemtableBytes, Writers: 1,
		ValueBytes: c.ValueBytes, SeparateValues: e.separatesValues,
		RocksDBOptions: c.RocksDBOptions, PagedIndexes: c.Paged, Defaults: c.Defaults,
		LargerThanMemory: c.Large || c.Limit > 0,
	}
	return s, nil
}

// withValueSize returns a session whose data set has s.DataBytes, in values of the given size.
func (s *session) withValueSize(valueBytes int) (*session, error) {
	c := s.config
	c.ValueBytes = valueBytes
	c.Keys = int(c.DataBytes / int64(bench.DefaultKeyBytes+valueBytes))
	sized, err := newSession(c)
	if err != nil {
		return nil, err
	}
	sized.emit = s.emit
	return sized, nil
}

// wants reports whether any of the rows was requested and applies to this engine.
func (s *session) wants(names ...string) bool {
	return slices.ContainsFunc(names, func(n string) bool {
		return s.Rows.has(n) && s.engine.row(n)
	})
}

// show emits a row if it was requested.
func (s *session) show(name string, value float64) {
	if s.wants(name) {
		s.emit(record{Name: name, Value: value})
	}
}

// showRate emits the rate of a row, with its CPU cost.
func (s *session) showRate(name string, o outcome) {
	if s.wants(name) {
		share := o.used.collectorPercent()
		s.emit(record{Name: name, Value: o.rate(), CPU: o.cpuMicros(), GC: share})
	}
}

func (s *session) fact(name string, value float64) { s.emit(record{Name: name, Value: value}) }

// note emits a footnote for the report.
func (s *session) note(format string, a ...any) {
	s.emit(record{Note: fmt.Sprintf(format, a...)})
}

// runStore runs all stages on an engine. Each stage uses a new directory.
func runStore(s *session, open opener) error {
	stages := []func(opener) error{
		s.stageSequential, s.stageSystem, s.stageWriters, s.stageTree, s.stageSynced,
		s.stageTransactions, s.stageBulk, s.stageSustained, s.stageRaftLog,
	}
	if s.Defaults {
		stages = []func(opener) error{s.stageBulk}
	}
	if s.Large {
		stages = []func(opener) error{s.stageLarge}
	}
	if s.Paged {
		stages = []func(opener) error{s.stagePaged}
	}

	for _, stage := range stages {
		debug.FreeOSMemory() // do not charge this stage for earlier ones
		if err := stage(open); err != nil {
			return err
		}
	}
	s.fact(factCollector, usedNow().collectorPercent())
	return nil
}

// fresh runs fn on a new store in an empty directory, and removes the directory afterward.
func (s *session) fresh(open opener, o settings, name string,
	fn func(t store, dir string) error,
) error {
	dir := filepath.Join(s.Dir, name)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	defer os.RemoveAll(dir)

	t, err := open(dir, o)
	if err != nil {
		return fmt.Errorf("open: %w", err)
	}
	if err := fn(t, dir); err != nil {
		_ = t.Close() // report the first error
		return fmt.Errorf("%s: %w", name, err)
	}
	if err := t.Close(); err != nil {
		return fmt.Errorf("%s: close: %w", name, err)
	}
	return nil
}

func (s *session) stageSequential(open opener) error {
	if !s.wants(rowFillSeq) {
		return nil
	}
	return s.fresh(open, s.base, "sequential", func(t store, _ string) error {
		o, err := s.write(t, 1, s.ascending(), 1, s.Cap)
		if err != nil {
			return err
		}
		s.showRate(rowFillSeq, o)
		return s.verify(t, s.ascending(), o.ops, 1, 1)
	})
}

// stageSystem loads with the durability class that survives kill -9, unless the engine already uses
// that class for its normal load.
func (s *session) stageSystem(open opener) error {
	_, has := s.engine.acks[system]
	if !s.wants(rowFillSystem) || !has || s.base.Class == system {
		return nil
	}
	o := s.base
	o.Class = system
	return s.fresh(open, o, "system", func(t store, _ string) error {
		o, err := s.write(t, 1, s.shuffled(), 1, s.Cap)
		if err != nil {
			return err
		}
		s.showRate(rowFillSystem, o)
		return s.verify(t, s.shuffled(), o.ops, 1, 1)
	})
}

// stageWriters loads the keys with 16 writers. A load that is cut off is not verified, because the
// keys that several writers have written are not a prefix of the order.
func (s *session) stageWriters(open opener) error {
	if !s.wants(rowManyWriters) {
		return nil
	}

	o := s.base
	o.Writers = 16
	return s.fresh(open, o, "writers", func(t store, _ string) error {
		o, err := s.write(t, 16, s.shuffled(), 1, s.Cap)
		if err != nil {
			return err
		}
		s.showRate(rowManyWriters, o)
		if o.ops < s.keys {
			return nil
		}
		return s.verify(t, s.shuffled(), o.ops, 1, 1)
	})
}

func (s *session) stageSynced(open opener) error {
	cells := []struct {
		row     string
		writers int
	}{{rowSyncOne, 1}, {rowSyncSixteen, 16}, {rowSyncMany, 256}}
	for _, c := range cells {
		if !s.wants(c.row) {
			continue
		}
		o := s.base
		o.Class = synced
		o.Writers = c.writers
		err := s.fresh(open, o, c.row, func(t store, _ string) error {
			out, err := s.writeFor(t, c.writers, 1, s.Cell)
			s.showRate(c.row, out)
			return err
		})
		if err != nil {
			return err
		}
	}

	return nil
}

// stageTree loads keys in random order, and reads them before and after a full compaction. It then
// overwrites them, reads concurrently with a writer, reopens the database and verifies it.
func (s *session) stageTree(open opener) error {
	low, top := uint64(1), uint64(1) // the range of versions that the values may have
	fn := func(t store, dir string) error {
		if err := s.load(t, dir); err != nil {
			return err
		}
		if err := s.readTree(t, leftRows); err != nil {
			return err
		}

		if s.wants(compactedRows.all()...) {
			if err := s.compact(t, dir, quietMax); err != nil {
				return err
			}
			if err := s.readTree(t, compactedRows); err != nil {
				return err
			}
		}

		s.fact(factRSS, residentMegabytes())
		var err error
		low, top, err = s.changeTree(t)
		return err
	}

	if !s.wants(slices.Concat(leftRows.all(), compactedRows.all(), besideNames(),
		[]string{rowFillRandom, rowFillQuiet, rowOverwrite})...) {
		return nil
	}

	// The directory is opened twice, the second time to verify it after a restart.
	dir := filepath.Join(s.Dir, "tree")
	defer os.RemoveAll(dir)

	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}

	for _, fn := range []func(t store, dir string) error{fn, func(t store, _ string) error {
		return s.verify(t, s.shuffled(), s.keys, low, top)
	}} {
		t, err := open(dir, s.base)
		if err != nil {
			return fmt.Errorf("open: %w", err)
		}
		if err := fn(t, dir); err != nil {
			_ = t.Close() // report the first error
			return fmt.Errorf("tree: %w", err)
		}
		if err := t.Close(); err != nil {
			return fmt.Errorf("tree: close: %w", err)
		}
	}

	return nil
}

// load measures a load in random order, and the background work that follows it. If the load
// reaches s.Cap, the remaining keys are written without being timed.
func (s *session) load(t store, dir string) error {
	o, err := s.write(t, 1, s.shuffled(), 1, s.Cap)
	if err != nil {
		return err
	}

	s.showRate(rowFillRandom, o)
	if s.base.Class == system {
		s.showRate(rowFillSystem, o)
	}

	if o.ops < s.keys {
		s.note("fillrandom was cut off after %v, the rest was loaded in bulk", s.Cap)
		if err := s.rest(t, s.shuffled(), 1, o.ops); err != nil {
			return err
		}
	}

	used := usedNow()
	took, ok := settle(dir, quietMax)
	if !ok {
		s.note("still busy %v after the load", took)
	}

	s.fact(factSettle, took.Seconds())
	if o.ops == s.keys {
		s.showRate(rowFillQuiet, outcome{
			o.ops, o.took + took, o.used.plus(usedNow().minus(used)),
		})
	}
	s.fact(factDiskLeft, float64(diskBytes(dir))/1e6)
	return s.verify(t, s.shuffled(), s.keys, 1, 1)
}

// compact runs a full compaction, and reports its duration and the resulting size. The duration
// excludes the idle windows that settle needs to detect the end.
func (s *session) compact(t store, dir string, longest time.Duration) error {
	start := time.Now()
	if err := t.Compact(); err != nil {
		return fmt.Errorf("compact: %w", err)
	}
	took, ok := settle(dir, longest)
	if !ok {
		s.note("still busy %v after the full compaction", took)
	}
	s.fact(factCompact, (time.Since(start) - quietWindows*quietWindow).Seconds())
	s.fact(factDiskCompact, float64(diskBytes(dir))/1e6)
	return nil
}

// treeRows names the read rows for one state of the LSM tree. An empty name skips the row.
type treeRows struct{ uniform, zipf, miss, filtered, seek, scan, reverse string }

var (
	leftRows = treeRows{
		uniform: rowReadLeft, zipf: rowZipfLeft, miss: rowMissLeft, seek: rowSeekLeft,
	}
	compactedRows = treeRows{
		uniform: rowReadCompact, zipf: rowZipfCompact, miss: rowMissCompact,
		filtered: rowMissLastLevel, seek: rowSeekCompact, scan: rowScan, reverse: rowReverse,
	}
)

func (r treeRows) all() []string {
	var names []string
	for _, n := range []string{r.uniform, r.zipf, r.miss, r.filtered, r.seek, r.scan, r.reverse} {
		if n != "" {
			names = append(names, n)
		}
	}
	return names
}

// readers is the number of goroutines in the read-only rows.
const readers = 2

// readTree warms the caches, and measures the requested rows that read a loaded database.
func (s *session) readTree(t store, rows treeRows) error {
	if !s.wants(rows.all()...) {
		return nil
	}
	if err := s.warm(t); err != nil {
		return err
	}
	// Pebble's Get skips the Bloom filters of the last level, so this row uses a read that checks
	// them. The other engines repeat their ordinary read of a missing key.
	filtered := readMissing
	if p, ok := t.(*pebbleStore); ok {
		filtered = func(r *reader) error { return r.miss(p.getFiltered) }
	}
	cells := []struct {
		row     string
		zipfian bool
		op      operation
	}{
		{rows.uniform, false, readUniform},
		{rows.zipf, true, readZipfian},
		{rows.miss, false, readMissing},
		{rows.filtered, false, filtered},
		{rows.seek, false, seekTen},
	}
	for _, c := range cells {
		if c.row == "" || !s.wants(c.row) {
			continue
		}
		o, err := s.readFor(t, readers, s.Cell, 1, 1, c.zipfian, c.op)
		if err != nil {
			return fmt.Errorf("%s: %w", c.row, err)
		}
		s.showRate(c.row, o)
	}

	if err := s.scanFor(t, rows.scan, forward); err != nil {
		return err
	}
	return s.scanFor(t, rows.reverse, reverse)
}

// scanFor repeats the full scan until s.Cell has passed, if the row was requested.
func (s *session) scanFor(t store, row string, dir direction) error {
	if row == "" || !s.wants(row) {
		return nil
	}

	var all outcome
	for all.took < s.Cell {
		o, err := s.scanAll(t, readers, 1, 1, dir)
		if err != nil {
			return fmt.Errorf("%s: %w", row, err)
		}
		all.ops += o.ops
		all.took += o.took
		all.used = all.used.plus(o.used)
	}
	s.showRate(row, all)
	return nil
}

// warm fills the caches with one full scan and with random reads for a quarter of s.Cell.
func (s *session) warm(t store) error {
	if _, err := s.scanAll(t, 1, 1, 1, forward); err != nil {
		return err
	}
	_, err := s.readFor(t, readers, s.Cell/4, 1, 1, false, readUniform)
	return err
}

// changeTree overwrites every key, and then reads concurrently with a writer. It returns the range
// of versions that values may have afterward.
func (s *session) changeTree(t store) (low, top uint64, err error) {
	low, top = 1, 1
	if s.wants(rowOverwrite) {
		o, err := s.write(t, 1, s.overwriting(), 2, s.Cap)
		if err != nil {
			return 0, 0, err
		}
		s.showRate(rowOverwrite, o)
		top = 2
		if o.ops == s.keys {
			low = 2
		}
	}

	for _, b := range besides(s.Pace) {
		if !s.wants(b.all()...) {
			continue
		}

		if err := t.Settle(); err != nil {
			s.note("before %s: %v", b.reads, err)
		}
		if _, err := s.readFor(t, 1, s.Cell/4, low, top, false, readUniform); err != nil {
			return 0, 0, err
		}

		top++
		reads, writes, latency, err := s.beside(t, 2*s.Cell, low, top, b.pace)
		if err != nil {
			return 0, 0, fmt.Errorf("%s: %w", b.reads, err)
		}

		s.show(b.reads, reads.rate())
		s.show(b.writes, writes.rate())
		s.show(b.latency, float64(latency.ValueAtQuantile(99))/1e3)
		s.show(b.tail, float64(latency.ValueAtQuantile(99.9))/1e3)
	}

	return low, top, nil
}

// besideRows names the rows for one reader that runs concurrently with one writer.
type besideRows struct {
	reads, writes, latency, tail string
	pace                         float64 // writes per second, 0: full speed
}

func (b besideRows) all() []string { return []string{b.reads, b.writes, b.latency, b.tail} }

func besides(pace float64) []besideRows {
	return []besideRows{
		{rowBesideReads, rowBesideWrites, rowBesideLatency, rowBesideTail, 0},
		{rowPacedReads, rowPacedWrites, rowPacedLatency, rowPacedTail, pace},
	}
}

// besideNames returns the names of all rows in besides.
func besideNames() (names []string) {
	for _, b := range besides(0) {
		names = append(names, b.all()...)
	}
	return names
}

// verify reads up to 1,000 random keys among the first count keys of an order, and checks their
// values in full. It also reads the same number of keys that must not exist.
func (s *session) verify(t store, o order, count, low, top uint64) error {
	r := s.newReader(t, low, top, 3000)
	for range min(count, 1000) {
		r.count = 0 // makes read check every value
		if err := r.read(t.Get, o(r.random.Uint64N(count))); err != nil {
			return err
		}
		if err := readMissing(r); err != nil {
			return err
		}
	}
	return nil
}
