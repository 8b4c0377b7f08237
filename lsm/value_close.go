package lsm

import (
	"math/rand/v2"
	"time"

	"kvd/sstable"
)

// The estimates of garbage are not stored, and a brief run ends before its background work has made
// them, or has collected a value file. Close therefore does the share of that work that the run has
// caused. It examines files at random, so that successive runs cover all of them.
const (
	// briefRun is long enough for a few collections at the pace of a busy database.
	briefRun = 5 * time.Second
	// examinedPerWritten is how many bytes of value files Close examines for each byte that the run
	// may have made obsolete. It finds that much garbage while a quarter of the files is wasteful.
	examinedPerWritten = 4
	// One write can delete any range, so Close examines at least 1/minExaminedShare of a memtable.
	minExaminedShare = 8
	// maxExaminedMemtables limits the time of Close.
	maxExaminedMemtables = 8
)

// collectValuesAtClose purges value files of earlier runs that are at least half garbage, so it
// never copies more than it frees. A failure only leaves the garbage to a later run. A process that
// has only read does not wait for this.
func (cp *compactor) collectValuesAtClose() {
	db := cp.db
	db.mu.Lock()
	hasKeptUp := db.valueGarbage.passes > 0 && db.uptime() >= briefRun
	db.mu.Unlock()
	if hasKeptUp || db.published.Seq() == cp.openSeq || db.failure.Load() != nil {
		return
	}
	if files := cp.wastefulValueFiles(); len(files) > 0 {
		_ = cp.purge(db.ctx, func(*readState) []*sstable.Meta { return files })
	}
}

// wastefulValueFiles returns the files for collectValuesAtClose.
func (cp *compactor) wastefulValueFiles() (found []*sstable.Meta) {
	db := cp.db
	s := db.acquireState() // not nil within a call
	defer db.releaseState(s)
	db.mu.Lock()
	filter := db.newValueFilterLocked(s, db.published.Seq())
	db.mu.Unlock()
	files := s.version.tables[ValueLevel]
	files = files[:findValueFile(files, cp.openSeq+1)]
	// Only flushed writes make values obsolete. They include those that Open has replayed.
	obsolete := mayBeObsolete(files, uint64(s.flushed()-cp.replayedFrom))
	memtable := uint64(db.opts.MemtableBytes)
	credit := max(examinedPerWritten*obsolete, memtable/minExaminedShare)
	examined := uint64(0)
	random := rand.New(rand.NewPCG(uint64(cp.openSeq), 0)) // differs in each run that writes
	for _, i := range random.Perm(len(files)) {
		t, sample := files[i], &files[i].sample
		// Files that exceed the credit get their turn by chance.
		if credit <= random.Uint64N(t.meta.Bytes) || examined >= maxExaminedMemtables*memtable {
			break
		}
		isKnown := sample.isKnown.Load()
		if !isKnown {
			sample = new(valueSample) // a pass may be using that of t
			t.reportError(sample.update(t, filter))
		}
		switch garbage := sample.garbage.Load(); {
		case 2*garbage >= t.meta.Bytes:
			found = append(found, t.meta)
			credit += 2*garbage - t.meta.Bytes // the more it has, the more the others may have
			examined += t.meta.Bytes
		case !isKnown:
			credit -= min(credit, t.meta.Bytes)
			examined += t.meta.Bytes
		}
	}
	return found
}

// mayBeObsolete estimates how many bytes of files a number of writes can have made obsolete.
func mayBeObsolete(files []*table, writes uint64) uint64 {
	var bytes, values uint64
	for _, t := range files {
		bytes += t.meta.Bytes
		values += t.meta.Entries
	}
	if writes >= values {
		return bytes
	}
	return writes * (bytes / values)
}
