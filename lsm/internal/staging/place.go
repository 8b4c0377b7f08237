package staging

import (
	"slices"

	"kvd/compaction"
	"kvd/lsm/internal/manifest"
	"kvd/sstable"
)

// Place assigns each ingested table the deepest level that it can enter. The tables are ordered
// oldest first, and are newer than everything in levels. running lists the compactions in progress.
//
// A table must stay above every table that it overlaps, because reads take the higher level for the
// newer one. It also cannot enter the target level of a running job whose key range it overlaps,
// because an output of the job may span a gap between the inputs. The table may still go below that
// level: if the job had keys in the table's range, the table would have overlapped one of the job's
// inputs, and stopped above it.
func Place(levels *compaction.Levels, running []*compaction.Job,
	tables []*sstable.Meta) []manifest.LevelTable {
	placed := make([]manifest.LevelTable, 0, len(tables))
	for _, m := range tables {
		lo, hi := m.Smallest.User, m.Largest.User
		limit := compaction.NumLevels // the first level that has an overlapping table
		for _, older := range placed {
			if older.Meta.Overlaps(lo, hi) {
				limit = min(limit, older.Level)
			}
		}

		best := 0
		for level := 0; level < limit && len(levels.Overlaps(level, lo, hi)) == 0; level++ {
			writesRange := func(j *compaction.Job) bool {
				return j.Target == level && m.Overlaps(j.Range())
			}
			if !slices.ContainsFunc(running, writesRange) {
				best = level
			}
		}
		placed = append(placed, manifest.LevelTable{Level: best, Meta: m})
	}

	return placed
}
