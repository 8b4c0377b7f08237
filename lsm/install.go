package lsm

import (
	"fmt"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
)

// install changes the set of SSTables. An edit lists the SSTables to add and to remove, and a
// version is the resulting set. install makes the edit e durable in the manifest and then makes the
// new version current. flushed, if not nil, is the memtable whose contents e adds. It must be the
// oldest frozen memtable.
//
// If the write to the manifest fails, the edit may or may not survive a restart. Its new files are
// then kept, in DB.inDoubt, until a later edit has started a new manifest.
func (db *DB) install(e *manifest.Edit, flushed *memtable) error {
	return db.installPaced(e, flushed, nil)
}

// installPaced is like install, but lets the caller pause. The parameter rest, if not nil, is the
// function that pauses. It is called after each new SSTable is opened, with the time that this
// took.
func (db *DB) installPaced(e *manifest.Edit, flushed *memtable, rest func(time.Duration)) error {
	added, err := db.openAdded(e, rest)
	if added == nil { // the database is closed; installOpened cleans up after other errors
		return err
	}
	return db.installOpened(e, flushed, added, err)
}

// installOpened is install for an edit whose new SSTables are open in added. It takes ownership of
// them. If err is not nil, opening them has failed, and installOpened only cleans up.
func (db *DB) installOpened(
	e *manifest.Edit, flushed *memtable, added map[uint64]*table, err error,
) error {
	db.installing.Lock()
	defer db.installing.Unlock()

	if f := db.failure.Load(); f != nil && !f.transient {
		db.closeUnlisted(added)
		return f.err // the manifest's contents are unknown, so no file may be deleted
	}

	base := db.state.Load().version // changed only by holders of installing
	var next *version
	if err == nil {
		next, err = base.with(e, added)
	}

	if err != nil {
		db.closeUnlisted(added)
		db.removeTables(missingFrom(base.byNum, e.Added))
		return fmt.Errorf("apply a manifest edit of %d SSTables: %w",
			len(e.Added)+len(e.Removed), err)
	}

	// Complete the edit with what it makes obsolete: range tombstones that cover nothing anymore,
	// and the objects of the remote SSTables that it removes (see tier_gc.go).
	db.ranges.addEnded(e, next, base.byNum)
	e.NextFile = db.fileNum.Load()
	drops := objectsDroppedBy(e, db.objects, base.byNum, db.age())
	if len(drops) > 0 {
		e.DroppedObjects = append(e.DroppedObjects, drops...)
		e.Age = db.age()
	}

	// If Append starts a new manifest, it writes the whole state instead of e.
	whole := func() *manifest.Edit { return db.snapshotEdit(next, e) }
	if err := db.manifest.Append(e, whole, db.newFileNum); err != nil {
		db.closeUnlisted(added)
		// The old manifest is still current, so the caller can retry the edit.
		if !db.manifest.MayBeCurrent {
			db.removeTables(missingFrom(base.byNum, e.Added))
			return fmt.Errorf("create a manifest: %w", err)
		}
		db.inDoubt = append(db.inDoubt, missingFrom(base.byNum, e.Added)...)
		return db.fail("write the manifest", err)
	}

	// The first edit after a failure starts a new manifest, so the failed edits can no longer take
	// effect. Delete their files, except those that e has added again.
	db.removeTables(missingFrom(added, db.inDoubt))
	db.inDoubt = nil
	db.objects = db.objects.Apply(e)
	db.tiering.droppedCount.Store(int64(len(db.objects.Dropped)))

	// Update these only once the edit is durable, because the next edit, perhaps from a compaction,
	// may write them to a new manifest.
	if e.LogSegment != 0 {
		db.logSegment = e.LogSegment
		db.logStart = e.LogStart
	}
	db.lastSeq = max(db.lastSeq, e.LastSeq)

	// Make the new version current.
	db.mu.Lock()
	defer db.mu.Unlock()

	if flushed != nil {
		db.frozen = db.frozen[1:]
		db.uncleaned++
	}

	for _, a := range e.Added {
		delete(db.pendingTables, a.Meta.Num)
		if a.Level == ValueLevel {
			db.valueGarbage.isStale = true
		}
	}

	db.ranges.live = db.ranges.live.Without(e.Ended)
	// Readers of older versions may still use these objects. They must not be deleted until the
	// cleaner, which releases obsolete versions, has removed them from stillOpen.
	for _, d := range drops {
		db.tiering.stillOpen[d.Table] = struct{}{}
	}

	next.succeedLocked(base, e, added)
	// Keep the progress estimate of the scrub up to date.
	for _, t := range added {
		db.scrub.bytesLeft += db.scrub.bytesDue(t)
	}
	for _, t := range base.obsolete {
		db.scrub.bytesLeft -= db.scrub.bytesDue(t)
	}
	db.setStateLocked(db.state.Load().mem, db.frozen, next)
	return nil
}

// openAdded opens the SSTables that e adds. It holds no lock, because a large compaction adds
// hundreds, and a flush that waited for 500 of them stalled writers for 100 ms. On error, it
// returns the SSTables opened so far.
func (db *DB) openAdded(e *manifest.Edit, rest func(time.Duration)) (map[uint64]*table, error) {
	db.mu.Lock()
	s := db.state.Load()
	if s == nil {
		db.mu.Unlock()
		return nil, ErrClosed
	}
	added := missingFrom(s.version.byNum, e.Added) // a moved SSTable is open already
	db.mu.Unlock()
	return db.openTables(added, rest)
}

// closeUnlisted closes SSTables that no version lists.
func (db *DB) closeUnlisted(opened map[uint64]*table) {
	for _, t := range opened {
		if err := t.close(); err != nil {
			db.log.Warn("cannot close an SSTable", "file", t.name, "error", err)
		}
		t.uncount()
	}
}

// removeTables deletes the files of new SSTables that the manifest does not list.
func (db *DB) removeTables(added []LevelTable) {
	for _, a := range added {
		// A move to the object store has failed. Its only new file is the tail file (see tier.go),
		// and the local SSTable is still in use.
		if a.Meta.IsRemote() {
			_ = db.remover.Remove(datadir.TailName(db.dir, a.Meta.Num)) // the next Open retries
			continue
		}
		db.removePending(a.Meta.Num)
	}
}

// snapshotEdit returns an edit with the complete state of the database, which starts a new
// manifest. v is the version after e. The caller holds installing.
func (db *DB) snapshotEdit(v *version, e *manifest.Edit) *manifest.Edit {
	whole := &manifest.Edit{
		DatabaseID: db.databaseID,
		LogSegment: db.logSegment,
		LogStart:   db.logStart,
		LastSeq:    max(db.lastSeq, e.LastSeq),
		NextFile:   db.fileNum.Load(),
		LogEnd:     e.LogEnd,
		Added:      v.all(),
		Deleted:    db.state.Load().ranges.Within(0, max(db.lastSeq, e.LastSeq)).Without(e.Ended),
	}

	if e.LogSegment != 0 {
		whole.LogSegment = e.LogSegment
		whole.LogStart = e.LogStart
	}
	db.objects.Apply(e).AddTo(whole)
	return whole
}

// resolveFailedEdits writes a new manifest if an earlier edit failed with an unknown outcome.
func (db *DB) resolveFailedEdits() error {
	db.installing.Lock()
	isSettled := len(db.inDoubt) == 0
	db.installing.Unlock()
	if isSettled {
		return nil
	}
	return db.install(&manifest.Edit{}, nil)
}

// rotateManifest writes the in-memory state to a new manifest and makes that manifest current.
func (db *DB) rotateManifest() error {
	db.installing.Lock()
	defer db.installing.Unlock()
	return db.rotateManifestLocked()
}

// rotateManifestLocked is rotateManifest for a caller that holds installing.
func (db *DB) rotateManifestLocked() error {
	if f := db.failure.Load(); f != nil && !f.transient {
		return f.err
	}
	db.manifest.Abandon()

	whole := func() *manifest.Edit {
		return db.snapshotEdit(db.state.Load().version, &manifest.Edit{})
	}
	if err := db.manifest.Append(nil, whole, db.newFileNum); err != nil {
		if !db.manifest.MayBeCurrent { // nothing is lost: the next edit also starts a new manifest
			return fmt.Errorf("create a manifest: %w", err)
		}
		return db.fail("write the manifest", err)
	}
	return nil
}

// enableFormats raises the storage format in the file CURRENT before the first range tombstone or
// expiring entry reaches the WAL, so that releases without that feature refuse the database.
func (db *DB) enableFormats(w *preparedBatch) error {
	if w.Ranges > 0 {
		if err := db.raiseFormat(&db.manifest.HasRanges); err != nil {
			return err
		}
	}
	if w.HasExpiring {
		return db.expiry.enable()
	}
	return nil
}

// raiseFormat durably sets feature, which is a field of db.manifest.
func (db *DB) raiseFormat(feature *bool) error {
	db.installing.Lock()
	defer db.installing.Unlock()
	if f := db.failure.Load(); f != nil {
		return f.err
	}
	if *feature {
		return nil
	}

	*feature = true
	if err := db.rotateManifestLocked(); err != nil {
		*feature = false
		return db.failTransient("create a manifest", err)
	}
	return nil
}
