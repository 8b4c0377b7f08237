package lsm

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/sstable"
)

// repair reports the corruption that a scrub, the verification of the stored files, has found in
// one file. It then repairs the file if possible:
//
//   - WAL segment: the memtable has all records that are needed, so it is flushed.
//   - Manifest or CURRENT: both are rewritten from the in-memory state.
//   - SSTable: it is rewritten through its open reader, which has the filter and index in memory,
//     finds some blocks in the block cache and reads the rest again, possibly from the page cache.
//     A paged index (see Options.IndexBytes) is read like the blocks.
//
// An SSTable that cannot be read completely stays in quarantine. Reads of its corrupt blocks return
// a *CorruptError, compactions skip it, and Metrics lists it until it is removed or readable again.
func (r *scrubRun) repair(it *scrubItem, found []Damage) {
	db := r.db
	for _, d := range found {
		db.log.Error("scrub found corruption",
			"file", d.File, "offset", d.Offset, "reason", d.Reason)
		db.events.emit(Event{Kind: EventCorruption,
			Err: &CorruptError{File: d.File, Offset: d.Offset, Reason: d.Reason}})
	}

	ctx := db.ctx
	if r.request != nil {
		ctx = r.request.ctx
	}

	var err error
	switch {
	case it.table != nil && it.table.remote != nil:
		err = db.scrub.repairRemote(ctx, it.table)
	case it.table != nil:
		err = db.scrub.rewriteTable(ctx, it.table)
	case it.mem != nil:
		db.segments.PreventReuse(it.mem.segment)
		err = db.flush(true) // replaces the segment even if the memtable is empty
	default:
		err = db.rotateManifest()
	}

	db.scrub.corruptions.Add(uint64(len(found)))
	if err == nil {
		db.scrub.repaired.Add(uint64(len(found)))
		db.log.Warn("corruption repaired; the data was rewritten to a new file",
			"file", found[0].File, "places", len(found))
	} else if ctx.Err() != nil {
		db.log.Warn("corruption not repaired because the scrub was canceled", "file", found[0].File)
	} else if !errors.Is(err, ErrClosed) {
		db.log.Error("cannot repair corruption; reads of the corrupt data will fail",
			"file", found[0].File, "places", len(found), "error", err)
	}

	if r.request == nil {
		return
	}

	report := &r.request.report
	report.Found += len(found)
	for _, d := range found {
		d.Healed = err == nil
		if d.Healed {
			report.Healed++
		}
		if len(report.Damages) < maxReportedCorruptions {
			report.Damages = append(report.Damages, d)
		}
	}
}

// rewriteTable replaces t with a new SSTable that has the same contents. If that fails, it
// quarantines t. ctx limits the wait for a compaction that is using t.
func (sc *scrubber) rewriteTable(ctx context.Context, t *table) error {
	defer context.AfterFunc(ctx, sc.db.wake)()

	// Mark t as busy, so that no compaction uses it. Unlike DB.claim, this waits for a busy SSTable
	// and accepts a quarantined one.
	sc.db.mu.Lock()
	for sc.db.busy[t.meta.Num] && !sc.db.closing && ctx.Err() == nil {
		sc.db.work.Wait() // the compaction either removes t or fails
	}
	if sc.db.busy[t.meta.Num] && !sc.db.closing {
		sc.db.mu.Unlock()
		return ctx.Err()
	}

	s := sc.db.state.Load()
	if sc.db.closing || !s.has(t) {
		closing := sc.db.closing
		sc.db.mu.Unlock()
		if closing {
			return ErrClosed
		}
		return nil
	}

	s = sc.db.acquireState() // keeps the table open
	level := slices.IndexFunc(s.version.tables[:], func(tables []*table) bool {
		return slices.Contains(tables, t)
	})
	sc.db.busy[t.meta.Num] = true
	sc.db.jobs++
	sc.db.mu.Unlock()

	err := sc.db.copyTable(t, level)
	sc.db.releaseState(s)

	sc.db.mu.Lock()
	defer sc.db.mu.Unlock()
	sc.db.jobs--
	delete(sc.db.busy, t.meta.Num)
	sc.db.compactor.picker.Forget() // its cached searches have skipped t
	delete(sc.db.quarantined, t.meta.Num)
	if err != nil {
		sc.db.quarantined[t.meta.Num] = t.name
	}

	sc.db.work.Broadcast()
	return err
}

// unquarantine lets compactions use a quarantined SSTable again after a successful scrub.
func (sc *scrubber) unquarantine(t *table) {
	sc.db.mu.Lock()
	defer sc.db.mu.Unlock()
	if sc.db.quarantined[t.meta.Num] != "" {
		delete(sc.db.quarantined, t.meta.Num)
		sc.db.compactor.picker.Forget()
		sc.db.log.Warn("SSTable that was marked corrupt is readable again", "file", t.name)
		sc.db.work.Broadcast()
	}
}

// copyTable writes the entries of t to a new local SSTable and installs that in place of t.
func (db *DB) copyTable(t *table, level int) error {
	mark := db.dirSync.Mark()
	w, err := db.createTable(level)
	if err != nil {
		return err
	}

	it, err := t.newIter()
	if err != nil {
		w.Abort()
		return err
	}

	for ok := it.First(); ok && err == nil; ok = it.Next() {
		if err = w.Add(it.Key(), it.Value()); err == nil {
			err = db.ctx.Err()
		}
	}

	if readErr := datadir.WithFile(it.Close(), t.name); readErr != nil {
		err = readErr
	}
	if err != nil {
		w.Abort()
		return err
	}

	// Carry over the garbage estimate of t, and its record of the applied range tombstones.
	w.AddReclaimable(t.meta.Reclaimable)
	w.Clear(t.meta.Cleared)
	meta, err := w.Finish()
	if err == nil && !sameContents(&meta, t.meta) {
		err = &CorruptError{File: t.name, Offset: -1, Reason: "the rewritten entries do not " +
			"match the manifest"}
	}
	if err == nil {
		err = w.Sync()
	}
	if err == nil {
		err = db.dirSync.Sync(mark)
	}

	if err != nil {
		w.Abort()
		return fmt.Errorf("rewrite %s: %w", t.name, err)
	}

	return db.install(&manifest.Edit{
		Added:   []LevelTable{{Level: level, Meta: &meta}},
		Removed: []manifest.RemovedTable{{Level: level, Num: t.meta.Num}},
	}, nil)
}

// sameContents reports whether a and b agree in all metadata that describes entries.
func sameContents(a, b *sstable.Meta) bool {
	sameBounds := sstable.Compare(a.Smallest, b.Smallest) == 0 &&
		sstable.Compare(a.Largest, b.Largest) == 0
	sameSeqs := a.MinSeq == b.MinSeq && a.MaxSeq == b.MaxSeq
	sameCounts := a.Entries == b.Entries && a.Tombstones == b.Tombstones && a.RawBytes == b.RawBytes
	return sameBounds && sameSeqs && sameCounts
}
