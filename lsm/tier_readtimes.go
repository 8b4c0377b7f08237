package lsm

import "kvd/lsm/internal/manifest"

// This file saves when each SSTable was last used, which decides when it moves to the object store
// (tier.go). A few reads do not count as a use; see remote.Usage. Times are values of DB.age.

// readWindow returns the length in seconds of the period over which the reads of an SSTable are
// counted; see readWindowsPerPeriod in tier.go.
func (tm *tierManager) readWindow() int64 {
	return seconds(tm.db.opts.Tier.After / readWindowsPerPeriod)
}

// persistReadTimes periodically writes the database's age and the last use of its SSTables to the
// manifest, so that a restart does not reset them.
func (tm *tierManager) persistReadTimes(age int64) error {
	if age-tm.lastPersisted < min(tm.readWindow(), seconds(tm.db.opts.Tier.Keep/4)) {
		return nil
	}
	tm.lastPersisted = age
	return tm.db.install(&manifest.Edit{Age: tm.db.age(), Reads: tm.tableReads()}, nil)
}

// tableReads returns the last use of each local SSTable in the bottom level.
func (tm *tierManager) tableReads() (reads []manifest.TableRead) {
	s := tm.db.acquireState()
	if s == nil {
		return nil
	}
	defer tm.db.releaseState(s)

	for _, t := range s.version.tables[s.version.levels.Bottom()] {
		// t.remote is nil unless the SSTable is in the store, or in the backup of a restore.
		if t.remote == nil {
			reads = append(reads, manifest.TableRead{Table: t.meta.Num,
				At: t.usage.LastUsed.Load()})
		}
	}
	return reads
}
