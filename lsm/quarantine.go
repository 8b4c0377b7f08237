package lsm

import (
	"context"
	"errors"
)

// reportError sees to the damage that a read has found in the table, if err is that and the first
// of it. It never waits and takes no lock: a Get calls it inside its rcu section. Of a table in a
// backup the restore finds out whether it is damaged; it may have been one answer that was wrong.
func (t *table) reportError(err error) {
	e, ok := errors.AsType[*CorruptError](err)
	if ok && t.inBackup() {
		go t.db.restore.cache.Drop(t.meta.Object)
		return
	}
	if ok && t.sawCorruption.CompareAndSwap(false, true) {
		go t.db.scrub.handleReadCorruption(t, e)
	}
}

// reportError is table.met for the table that the error names.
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

// handleReadCorruption reports what a read has met, keeps the table out of compactions, and has the
// scrub read it now, which heals it if it can or finds that the disk has what the read did not.
func (sc *scrubber) handleReadCorruption(t *table, e *CorruptError) {
	if !sc.quarantine(t, e) || sc.db.opts.ReadOnly {
		return
	}
	// An error is for what kept the scrub from reading the table. It comes by in its period.
	_ = sc.request(&scrubRequest{ctx: context.Background(), table: t})
}

// quarantine lists a table as damaged. It reports false when there is nothing left to do: others
// have found the damage before, or no version lists the table any more.
func (sc *scrubber) quarantine(t *table, e *CorruptError) bool {
	sc.db.mu.Lock()
	defer sc.db.mu.Unlock()
	if sc.db.closing || sc.db.quarantined[t.meta.Num] != "" {
		return false
	}
	sc.db.counters.corruptions.Add(1)
	sc.db.log.Error("read found corruption; reads of the corrupt data will fail",
		"file", e.File, "offset", e.Offset, "reason", e.Reason)
	if !sc.db.state.Load().has(t) {
		return false
	}
	sc.db.quarantined[t.meta.Num] = t.name
	return true
}

// clearQuarantine takes a table that is gone off the list: a compaction that was under way may have
// had all of it before the damage.
func (db *DB) clearQuarantine(t *table) {
	db.mu.Lock()
	defer db.mu.Unlock()
	delete(db.quarantined, t.meta.Num)
}
