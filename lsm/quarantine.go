package lsm

import (
	"context"
	"errors"
)

// A corrupt SSTable is quarantined: compactions leave it alone, so that they neither copy the
// corruption nor fail repeatedly. Reads still use it, and fail only in its corrupt parts. The
// quarantine ends when a scrub repairs the SSTable or finds it intact, or when it becomes obsolete.

// reportError starts the handling of corruption if err is the first corruption that a read has
// found in t. It never blocks and takes no lock, because lookups call it inside an RCU section (see
// readState). For an SSTable that a restore still reads from a backup, it only drops the cached
// data: one response may have been corrupt, and the download will show whether the SSTable is.
func (t *table) reportError(err error) {
	e, ok := errors.AsType[*CorruptError](err)
	if ok && t.inBackup() {
		go t.db.restore.cache.Drop(t.meta.Object)
		return
	}
	// The object store may have sent one corrupt response, which the cache would keep serving. The
	// scrub that handleReadCorruption requests normally drops it, but a read-only database does not
	// scrub.
	if ok && t.inStore() && t.db.opts.ReadOnly {
		go t.db.tiering.cache.Drop(t.meta.Object)
	}
	if ok && t.sawCorruption.CompareAndSwap(false, true) {
		go t.db.scrub.handleReadCorruption(t, e)
	}
}

// reportError calls table.reportError for the SSTable that err names.
func (v *version) reportError(err error) {
	e, ok := errors.AsType[*CorruptError](err)
	if !ok {
		return
	}
	for _, tables := range v.tables {
		for _, t := range tables {
			if t.name == e.File {
				t.reportError(err)
			}
		}
	}
}

// handleReadCorruption logs corruption that a read has found, quarantines t and scrubs it
// immediately. The scrub may repair t or find that the file on disk is intact.
func (sc *scrubber) handleReadCorruption(t *table, e *CorruptError) {
	if !sc.quarantine(t, e) || sc.db.opts.ReadOnly {
		return
	}
	// If the scrub cannot read t now, the background scrub retries within its period.
	_ = sc.request(&scrubRequest{ctx: context.Background(), table: t})
}

// quarantine excludes t from compactions. It returns false if there is nothing more to do, because
// t is already quarantined or obsolete or the DB is closing.
func (sc *scrubber) quarantine(t *table, e *CorruptError) bool {
	sc.db.mu.Lock()
	defer sc.db.mu.Unlock()
	if sc.db.closing || sc.db.quarantined[t.meta.Num] != "" {
		return false
	}
	sc.db.counters.corruptions.Add(1)
	sc.db.events.emit(Event{Kind: EventCorruption, Err: e})
	sc.db.log.Error("read found corruption; reads of the corrupt data will fail",
		"file", e.File, "offset", e.Offset, "reason", e.Reason)
	if !sc.db.state.Load().has(t) {
		return false
	}
	sc.db.quarantined[t.meta.Num] = t.name
	return true
}

// clearQuarantine removes t from the quarantine. A restore calls it before it downloads t, and
// freeTable when t is obsolete. Although no new compaction picks a quarantined SSTable, it can
// become obsolete: a range deletion may cover it, or a running compaction may have read it before
// the corruption occurred.
func (db *DB) clearQuarantine(t *table) {
	db.mu.Lock()
	defer db.mu.Unlock()
	delete(db.quarantined, t.meta.Num)
}
