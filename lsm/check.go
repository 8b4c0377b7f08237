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

// check verifies the checksums of t, and compares its entries with its metadata in the manifest.
func (t *table) check() error {
	r, err := t.openReader()
	if err != nil {
		return err
	}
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

// checkFiles compares the directory with the DB's in-memory state. The SSTables of v, to which the
// caller holds a reference, must exist. For versions, read states and edits, see the overview in
// db.go.
func (db *DB) checkFiles(v *version) error {
	db.installing.Lock()
	defer db.installing.Unlock()

	audit := &fileAudit{db: db, tables: make(map[uint64]bool)}
	if err := audit.findTables(); err != nil {
		return err
	}

	// These obsolete files are kept on purpose while a checkpoint shares them; see linkedFiles.
	for _, num := range db.tiering.linked.numbers() {
		audit.tables[num] = true
	}

	// The files must not change while they are listed. DB.installing blocks edits and new
	// manifests, and Pause blocks changes of the WAL files until resume is called.
	var needed, taken []uint64 // the segments of the memtables, and those that the pool has in use
	var resume func()
	audit.segments, taken, resume = db.segments.Pause(func() { needed = audit.neededSegments() })
	defer resume()

	names, err := db.opts.FS.List(db.dir)
	if err != nil {
		return err
	}

	exists := make(map[string]bool)
	for _, base := range names {
		exists[base] = true
	}

	for _, level := range v.tables {
		for _, t := range level {
			if !exists[filepath.Base(t.name)] && !t.inBackup() {
				return fmt.Errorf("%s is part of the current version but is missing", t.name)
			}
		}
	}

	if db.opts.ReadOnly || db.isRecovering.Load() {
		return nil // only a complete recovery removes the leftovers of a crash
	}
	return errors.Join(audit.checkLog(needed, taken, exists), audit.checkOrphans(names))
}

// fileAudit lists the files that may exist at one point in time, and compares the directory with
// that list.
type fileAudit struct {
	db *DB

	tables   map[uint64]bool // listed by a live version, or being written
	next     uint64          // SSTables from this number on were created later
	segments []uint64        // all of walfile.Pool: taken (in use), ready for use, and spare

	removingTails bool // see tierManager.removingTails
}

// findTables fills in the SSTables and checks the reference counts. The result stays valid, because
// later SSTables have higher numbers, and the DB forgets an SSTable only after deleting its file.
//
// The counts are consistent only while the cleaner, the goroutine that frees old read states (see
// readState), is idle. The cleaner may be waiting for a reader. The caller holds DB.installing,
// which blocks flushes, so findTables releases that lock while it waits. During back-to-back
// flushes it may have to wait repeatedly.
func (a *fileAudit) findTables() error {
	db := a.db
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
		tables:   make(map[*table]*version),
		mems:     make(map[*memtable]int32),
	}

	counts.add(db.state.Load())
	for s := range db.oldStates {
		counts.add(s)
	}
	for num := range db.pendingTables {
		a.tables[num] = true
	}
	for t := range counts.tables {
		a.tables[t.meta.Num] = true
	}

	a.next = db.fileNum.Load()
	a.removingTails = db.tiering.removingTails.Load()
	return counts.check()
}

// neededSegments returns the segments of the memtables.
func (a *fileAudit) neededSegments() []uint64 {
	db := a.db
	db.mu.Lock()
	defer db.mu.Unlock()
	s := db.state.Load()
	needed := []uint64{s.mem.segment}
	for _, m := range s.frozen {
		needed = append(needed, m.segment)
	}
	return needed
}

// releasingLocked reports whether a state has lost its last reference but is not in cleanQueue yet,
// because releaseState is waiting for mu.
func (db *DB) releasingLocked() bool {
	for s := range db.oldStates {
		if s.refs.Sum() == 0 && !slices.Contains(db.cleanQueue, s) {
			return true
		}
	}
	return false
}

// stateCounts holds the reference counts that the read states imply.
type stateCounts struct {
	versions map[*version]int32
	tables   map[*table]*version // the newest version that lists each SSTable
	mems     map[*memtable]int32
}

// add counts the references that s holds.
func (c *stateCounts) add(s *readState) {
	for _, m := range s.heldMemtables() {
		c.mems[m]++
	}
	c.versions[s.version]++
	if c.versions[s.version] > 1 {
		return
	}
	for _, tables := range s.version.tables {
		for _, t := range tables {
			if v := c.tables[t]; v == nil || v.generation < s.version.generation {
				c.tables[t] = s.version
			}
		}
	}
}

// check compares the implied counts with the actual ones. It also checks that each SSTable that is
// no longer current is due for removal with the newest version that lists it, and with no other.
func (c *stateCounts) check() error {
	isObsolete := make(map[*table]bool)
	for v, n := range c.versions {
		if got := v.states.Load(); got != n {
			return fmt.Errorf("version has reference count %d, but %d read states refer to it",
				got, n)
		}
		for _, t := range v.obsolete {
			if c.tables[t] != v || v.newer == nil || isObsolete[t] {
				return fmt.Errorf("%s would be removed while versions refer to it", t.name)
			}
			isObsolete[t] = true
		}
	}

	for t, v := range c.tables {
		// Only the current version has byNum, so the lookup fails for any older one.
		if v.byNum[t.meta.Num] != t && !isObsolete[t] {
			return fmt.Errorf("%s is neither current nor due for removal", t.name)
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

// maxUnretired is the number of WAL segments that may be taken without belonging to a memtable of
// the current state: one for the next memtable, and one whose memtable was just flushed.
const maxUnretired = 2

// checkLog checks that the needed WAL segments are taken (in use), that obsolete ones were retired
// (given back to walfile.Pool), and that all known segments exist.
func (a *fileAudit) checkLog(needed, taken []uint64, exists map[string]bool) error {
	db := a.db
	for _, num := range needed {
		if !slices.Contains(taken, num) {
			return fmt.Errorf("WAL segment %d is still needed but was retired", num)
		}
	}
	if extra := len(taken) - len(needed); extra > maxUnretired && db.failure.Load() == nil {
		return fmt.Errorf("%d obsolete WAL segments were not retired", extra)
	}
	for _, num := range a.segments {
		if name := datadir.LogName(db.dir, num); !exists[filepath.Base(name)] {
			return fmt.Errorf("%s is missing", name)
		}
	}
	return nil
}

// checkOrphans reports files that should have been deleted. The caller holds installing.
func (a *fileAudit) checkOrphans(names []string) error {
	db := a.db
	failedRemovals := db.remover.Leftovers()
	// After a failed append, no manifest is open (settled is false), and the failed manifest and
	// its CURRENT.tmp may exist.
	settled := db.manifest.Log != nil

	var errs []error
	for _, base := range names {
		name := filepath.Join(db.dir, base)
		kind, num := datadir.ParseName(base)
		isOrphan := false
		switch kind {
		case datadir.FileTable:
			isOrphan = num < a.next && !a.tables[num]
		case datadir.FileTail:
			// The tail file of a remote SSTable stays until its object is deleted; see tier_gc.go.
			isOrphan = !a.tables[num] && !db.objects.IsPending(num) && !a.removingTails
		case datadir.FileStubs:
			isOrphan = !a.tables[num]
		case datadir.FileLog:
			isOrphan = !slices.Contains(a.segments, num)
		case datadir.FileManifest:
			isOrphan = settled && num != db.manifest.Num
		case datadir.FileTemp:
			isOrphan = settled || base != db.manifest.CurrentName()+datadir.TempSuffix
		}

		if _, isKnown := failedRemovals[name]; isOrphan && !isKnown {
			errs = append(errs, fmt.Errorf("%s is obsolete but was not removed", name))
		}
	}

	if settled &&
		!slices.Contains(names, filepath.Base(datadir.ManifestName(db.dir, db.manifest.Num))) {
		errs = append(errs, fmt.Errorf("manifest %d is missing", db.manifest.Num))
	}
	return errors.Join(errs...)
}
