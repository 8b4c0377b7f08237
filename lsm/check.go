package lsm

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
)

// Check verifies the following invariants against the files on disk and returns any violations:
//
//   - Overlapping SSTables in level 0 are ordered newest first. SSTables in each deeper level are
//     sorted and disjoint. No SSTable appears twice. Levels are not compared with each other.
//   - Every SSTable is sorted and matches the bounds, counts and sequence numbers in the manifest.
//     Every key is in its SSTable's bloom filter.
//   - No required file is missing, and no file is orphaned. Every file is in use, held by an
//     iterator, being written, kept for reuse, or recorded as a failed removal.
//   - The reference counts that control the removal of SSTables are correct.
//
// Check reads every SSTable and is intended for tests and diagnostics. It may run concurrently with
// other operations. Flushes and compactions pause while it lists the directory.
func (db *DB) Check() error {
	if err := db.beginCall(); err != nil {
		return err
	}
	defer db.endCall()
	s := db.acquireState()
	defer db.releaseState(s)
	if err := s.version.levels.Check(); err != nil {
		return err
	}
	errs := []error{db.checkFiles(s.version)}
	for _, tables := range s.version.tables {
		for _, t := range tables {
			if db.ctx.Err() != nil {
				return ErrClosed
			}
			errs = append(errs, t.check())
		}
	}
	return errors.Join(errs...)
}

func (t *table) check() error {
	r, err := t.acquireReader()
	if err != nil {
		return err
	}
	defer t.releaseReader()
	if err := r.Verify(); err != nil {
		return datadir.WithFile(err, t.name)
	}
	it, err := t.newIter()
	if err != nil {
		return err
	}
	err = compaction.CheckTable(t.meta, it)
	if closeErr := it.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		return fmt.Errorf("check %s: %w", t.name, datadir.WithFile(err, t.name))
	}
	return nil
}

// checkFiles compares the directory with what the DB knows of it. The tables of v, which the
// caller holds, must be there.
func (db *DB) checkFiles(v *version) error {
	db.installing.Lock()
	defer db.installing.Unlock()
	known := &knownFiles{tables: make(map[uint64]bool)}
	if err := db.knownTables(known); err != nil {
		return err
	}
	// From here on: no edit, no new manifest, no segment retired for one.
	var needed, taken []uint64
	var resume func()
	known.segments, taken, resume = db.segments.Pause(func() { needed = db.neededSegments() })
	defer resume()
	names, err := db.opts.FS.List(db.dir)
	if err != nil {
		return err
	}
	on := make(map[string]bool)
	for _, base := range names {
		on[base] = true
	}
	for _, level := range v.tables {
		for _, t := range level {
			if !on[filepath.Base(t.name)] && !t.inBackup() {
				return fmt.Errorf("%s is part of the current version but is missing", t.name)
			}
		}
	}
	if db.opts.ReadOnly {
		return nil // what a crash left is removed by the next Open that may
	}
	return errors.Join(db.checkLog(known, needed, taken, on), db.checkOrphans(known, names))
}

// knownFiles is what the directory may hold at one moment.
type knownFiles struct {
	tables   map[uint64]bool // listed by a version that somebody reads, or being made
	next     uint64          // tables from here on came later
	segments []uint64        // all there are: taken, ready and spare
}

// knownTables also checks the counts of references. The caller holds installing, which is let go
// while it waits: the cleaner may wait for a reader, and flushes would wait with it. While they
// follow each other without a pause, Check may have to wait again. Tables that are made from now on
// have higher numbers, and files go before what is known of them does.
func (db *DB) knownTables(known *knownFiles) error {
	db.mu.Lock()
	defer db.mu.Unlock()
	for db.cleaning || db.releasingLocked() {
		db.installing.Unlock()
		for db.cleaning || db.releasingLocked() {
			db.work.Wait()
		}
		db.mu.Unlock()
		db.installing.Lock() // always before mu
		db.mu.Lock()
	}
	counts := stateCounts{
		versions: make(map[*version]int32),
		tables:   make(map[*table]int32),
		mems:     make(map[*memtable]int32),
	}
	counts.add(db.state.Load())
	for s := range db.oldStates {
		counts.add(s)
	}
	for num := range db.pendingTables {
		known.tables[num] = true
	}
	for t := range counts.tables {
		known.tables[t.meta.Num] = true
	}
	known.next = db.fileNum.Load()
	return counts.check()
}

// neededSegments returns the segments of the memtables.
func (db *DB) neededSegments() []uint64 {
	db.mu.Lock()
	defer db.mu.Unlock()
	s := db.state.Load()
	needed := []uint64{s.mem.segment}
	for _, m := range s.frozen {
		needed = append(needed, m.segment)
	}
	return needed
}

// releasingLocked reports whether the last reference to a state is gone and the state is not with
// the cleaner yet: whoever released it is on the way to mu.
func (db *DB) releasingLocked() bool {
	for s := range db.oldStates {
		if s.refs.Sum() == 0 && !slices.Contains(db.cleanQueue, s) {
			return true
		}
	}
	return false
}

// stateCounts is how often the read states refer to their parts.
type stateCounts struct {
	versions map[*version]int32
	tables   map[*table]int32 // by how many versions
	mems     map[*memtable]int32
}

func (c *stateCounts) add(s *readState) {
	for _, m := range append(slices.Clone(s.frozen), s.mem) {
		c.mems[m]++
	}
	if c.versions[s.version]++; c.versions[s.version] > 1 {
		return
	}
	for _, tables := range s.version.tables {
		for _, t := range tables {
			c.tables[t]++
		}
	}
}

func (c *stateCounts) check() error {
	for v, n := range c.versions {
		if got := v.states.Load(); got != n {
			return fmt.Errorf("version has reference count %d, but %d read states refer to it",
				got, n)
		}
	}
	for t, n := range c.tables {
		if got := t.refs.Load(); got != n {
			return fmt.Errorf("%s has reference count %d, but %d versions refer to it",
				t.name, got, n)
		}
	}
	for m, n := range c.mems {
		if got := m.refs.Load(); got != n {
			return fmt.Errorf("memtable has reference count %d, but %d read states refer to it",
				got, n)
		}
	}
	return nil
}

// maxUnretired is how many segments may be taken that no memtable of the current state has: one
// that a commit has taken for its next memtable, one whose memtable a flush has just written.
const maxUnretired = 2

// checkLog compares the segments: what the memtables need, what was handed out, what is there.
func (db *DB) checkLog(
	known *knownFiles, needed, taken []uint64, on map[string]bool,
) error {
	for _, num := range needed {
		if !slices.Contains(taken, num) {
			return fmt.Errorf("WAL segment %d is still needed but was retired", num)
		}
	}
	if extra := len(taken) - len(needed); extra > maxUnretired && db.failure.Load() == nil {
		return fmt.Errorf("%d obsolete WAL segments were not retired", extra)
	}
	for _, num := range known.segments {
		if name := datadir.LogName(db.dir, num); !on[filepath.Base(name)] {
			return fmt.Errorf("%s is missing", name)
		}
	}
	return nil
}

// checkOrphans looks for files that nobody knows of. The caller holds installing.
func (db *DB) checkOrphans(known *knownFiles, names []string) error {
	left := db.remover.Leftovers()
	// Else a manifest that failed may be there, and its CURRENT.tmp.
	settled := db.manifest.Log != nil
	var errs []error
	for _, base := range names {
		name := filepath.Join(db.dir, base)
		kind, num := datadir.ParseName(base)
		forgotten := false
		switch kind {
		case datadir.FileTable:
			forgotten = num < known.next && !known.tables[num]
		case datadir.FileTail:
			forgotten = !known.tables[num] && !db.objects.IsPending(num)
		case datadir.FileStubs:
			forgotten = !known.tables[num]
		case datadir.FileLog:
			forgotten = !slices.Contains(known.segments, num)
		case datadir.FileManifest:
			forgotten = settled && num != db.manifest.Num
		case datadir.FileTemp:
			forgotten = settled || base != db.manifest.CurrentName()+datadir.TempSuffix
		}
		if _, ok := left[name]; forgotten && !ok {
			errs = append(errs, fmt.Errorf("%s is obsolete but was not removed", name))
		}
	}
	if settled &&
		!slices.Contains(names, filepath.Base(datadir.ManifestName(db.dir, db.manifest.Num))) {
		errs = append(errs, fmt.Errorf("manifest %d is missing", db.manifest.Num))
	}
	return errors.Join(errs...)
}
