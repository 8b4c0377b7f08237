package lsm

import "kvd/compaction"

const (
	// Open compacts level 0 before it returns if the level has at least leftoverTables SSTables and
	// the job reads at most leftoverBytes, which takes a few milliseconds.
	leftoverTables = 16
	leftoverBytes  = 4 << 20
)

// compactAtOpen removes the SSTables that are all garbage, and runs one small compaction, before
// the background loops start. A short-lived program leaves a new SSTable on every run and never
// stays up long enough for a background compaction.
func (cp *compactor) compactAtOpen() {
	for cp.runAtOpen(cp.picker.PickDrop) {
	}
	cp.runAtOpen(func(l *compaction.Levels, o *compaction.Limits) (compaction.Job, bool) {
		if len(l[0]) < leftoverTables {
			return compaction.Job{}, false
		}
		job, ok := cp.picker.Pick(l, o)
		return job, ok && job.InputBytes() <= leftoverBytes
	})
}

// runAtOpen runs the job that pick returns, and reports whether there was one and it succeeded.
func (cp *compactor) runAtOpen(
	pick func(*compaction.Levels, *compaction.Limits) (compaction.Job, bool),
) bool {
	cp.db.mu.Lock()
	job, ok := pick(&cp.db.state.Load().version.levels, cp.limitsLocked())
	if !ok {
		cp.db.mu.Unlock()
		return false
	}
	m := &compactionRun{Job: job, maxWorkers: 1, workers: 1}
	cp.beginJobLocked(m)
	cp.db.mu.Unlock()
	err := cp.runJob(cp.db.ctx, m)
	cp.endJob(m, err)
	return err == nil
}
