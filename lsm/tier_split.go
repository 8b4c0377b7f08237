package lsm

import (
	"bytes"
	"context"
	"slices"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/remote"
	"kvd/lsm/internal/staging"
	"kvd/sstable"
)

// SSTables move to the object store whole, so hot and cold keys must be in different SSTables and
// must stay that way. In a cluster, hot and cold key ranges alternate, because keys are stored by
// partition and each partition has a part of every key prefix. Therefore:
//
//   - An SSTable in which the same few parts are read repeatedly is split (splitUnread).
//   - A compaction skips a bottom-level SSTable for which it has no keys, and adding a few keys
//     does not make a cold SSTable hot (spareTargets).
//   - SSTables that are remote, or have not been read for a while and so are likely to move, are
//     called leaving. They are not merged with their neighbors (leavingLocked).

// unreadRange is a key range [lower, upper) that is not in use. The field since is the time of its
// last use. Like all times here, it is an age of the database; see DB.age.
type unreadRange struct {
	lower, upper []byte
	since        int64
	usage        *remote.Usage // usage of the SSTable that held the keys, to carry over; may be nil
}

// contains reports whether all keys of an SSTable are in r.
func (r unreadRange) contains(m *sstable.Meta) bool {
	return bytes.Compare(r.lower, m.Smallest.User) <= 0 &&
		bytes.Compare(m.Largest.User, r.upper) < 0
}

// keyAfter returns the successor of the largest key of an SSTable.
func keyAfter(m *sstable.Meta) []byte { return append(slices.Clip(m.Largest.User), 0) }

// coldCutoff returns the latest time of last use at which an SSTable is due to move now.
func (tm *tierManager) coldCutoff() int64 { return tm.db.age() - seconds(tm.db.opts.Tier.After) }

// backdateUnread sets the last use of each bottom-level SSTable that lies within one of the ranges
// to that of the range. A new SSTable otherwise counts as just used, even if its keys are cold.
func (tm *tierManager) backdateUnread(ranges []unreadRange) {
	for _, r := range ranges {
		for _, t := range tm.bottomTables(r) {
			if !r.contains(t.meta) || t.usage.LastUsed.Load() <= r.since {
				continue
			}
			t.usage.LastUsed.Store(r.since)
			if r.usage != nil {
				t.usage.Count.Add(r.usage.Count.Load())
				t.usage.Bytes.Add(r.usage.Bytes.Load())
			}
		}
	}
}

// bottomTables returns the bottom-level SSTables whose bounds overlap r. It takes no reference, so
// they may be closed at any time.
func (tm *tierManager) bottomTables(r unreadRange) []*table {
	v := tm.db.state.Load().version
	bottom := v.levels.Bottom()
	if bottom == 0 {
		return nil
	}
	tables := v.tables[bottom][findTable(v.tables[bottom], r.lower):]
	n := 0
	for n < len(tables) && tables[n].overlaps(r.lower, r.upper) {
		n++
	}
	return tables[:n]
}

// isLeaving reports whether a bottom-level SSTable is remote, or has been unused for a read window
// (tier_readtimes.go), so that it is likely to move. age is the current time.
func (tm *tierManager) isLeaving(t *table, age int64) bool {
	return t.inStore() || (t.usage.LastUsed.Load() < age-tm.readWindow() && !tm.mustStayLocal(t))
}

// leavingLocked returns compaction.Limits.Leaving for v. The caller holds DB.mu. Outside level 0,
// these SSTables count as leaving:
//
//   - Those with keys that [Hooks.MarkCold] has marked.
//   - In the bottom level, those for which isLeaving is true.
//   - In the bottom level, one whose successor must stay local, for example because that has keys
//     at or above Tier.Upper. It could never move once the two were merged.
func (tm *tierManager) leavingLocked(v *version) func(level, i int) bool {
	age := tm.db.age()
	bottom := v.levels.Bottom()
	return func(level, i int) bool {
		tables := v.tables[level]
		if level == 0 {
			return false
		}
		if tm.marked.overlaps(tables[i].meta) {
			return true
		}
		// isLast means the last SSTable that may move, before one that must stay local.
		isLast := i+1 < len(tables) && !tm.mustStayLocal(tables[i]) && tm.mustStayLocal(tables[i+1])
		return level == bottom && (isLast || tm.isLeaving(tables[i], age))
	}
}

// adjustJob adapts the job of the compaction m to tiering. It also returns the unread key ranges,
// whose outputs must not count as just used; see backdateUnread. It adds their bounds to job.Cuts,
// the keys at which the outputs are split. tables contains the job's inputs, which belong to v.
func (tm *tierManager) adjustJob(m *compactionRun, v *version, tables map[uint64]*table) (
	job compaction.Job, unread []unreadRange,
) {
	job = m.Job
	unread = m.unread
	if tm.db.opts.Tier.Store == nil || job.Drop || job.Target == 0 {
		return job, nil
	}

	if job.Level != job.Target { // splitting a same-level merge would make the picker repeat it
		unread = tm.markedWithin(job.Range())
		if job.Target == v.levels.Bottom() {
			unread = append(unread, tm.spareTargets(&job, tables, unread)...)
		}
		if upper := tm.db.opts.Tier.Upper; len(upper) > 0 {
			job.Cuts = append(job.Cuts, upper)
		}
	}

	for _, r := range unread {
		job.Cuts = append(job.Cuts, r.lower, r.upper)
	}

	slices.SortFunc(job.Cuts, bytes.Compare)
	// An SSTable that must be split at a cut has to be rewritten, so it cannot simply change its
	// level.
	job.Move = job.Move && !staging.IsCut(job.Inputs[0][0], job.Cuts)
	return job, unread
}

// spareTargets limits what a compaction into the bottom level does to the SSTables there, which are
// its targets. It removes from job the targets that receive no keys, except for small, hot ones,
// which are better merged.
//
// It returns the ranges of the leaving targets that grow by at most a sixteenth
// (1/remote.UsedFraction), not counting the keys in the parameter marked, which [Hooks.MarkCold]
// has declared cold. Each of these stays one SSTable and keeps its last use.
func (tm *tierManager) spareTargets(job *compaction.Job, tables map[uint64]*table,
	marked []unreadRange) (
	unread []unreadRange,
) {
	targets := job.Inputs[1]
	fullBytes := job.TableBytes
	job.Inputs[1] = nil
	for _, m := range targets {
		t := tables[m.Num]
		receivesKeys := false
		addedBytes := uint64(0)
		for _, above := range job.Inputs[0] {
			n, has := tables[above.Num].bytesOverlapping(m)
			receivesKeys = receivesKeys || has
			if !slices.ContainsFunc(marked, func(r unreadRange) bool { return r.contains(above) }) {
				addedBytes += n
			}
		}

		isLeaving := tm.isLeaving(t, tm.db.age())
		isSmallAndHot := !isLeaving && t.remote == nil && m.Bytes < remote.MinSpanBytes
		if !receivesKeys && !isSmallAndHot {
			job.Cuts = append(job.Cuts, m.Smallest.User) // so that no output overlaps it
			continue
		}

		job.Inputs[1] = append(job.Inputs[1], m)
		if !isLeaving || addedBytes*remote.UsedFraction > m.Bytes {
			continue
		}

		since := t.usage.LastUsed.Load()
		if t.inStore() {
			since = tm.coldCutoff()
		}

		unread = append(unread, unreadRange{m.Smallest.User, keyAfter(m), since, t.usage})
		// Raise the size limit, or each compaction would split a tiny SSTable off a full one, and
		// those are never merged.
		if grownBytes := m.Bytes + m.Bytes/8; grownBytes <= 2*fullBytes {
			job.TableBytes = max(job.TableBytes, grownBytes)
		}
	}

	return unread
}

// bytesOverlapping estimates the bytes of t within the bounds of another SSTable. If the second
// result is false, t certainly has no key there.
func (t *table) bytesOverlapping(to *sstable.Meta) (n uint64, has bool) {
	lo, hi := to.Smallest.User, to.Largest.User
	switch {
	case !t.meta.Overlaps(lo, hi):
		return 0, false
	case t.remote != nil:
		return t.meta.Bytes, true
	}

	it := t.reader.Load().NewIter(sstable.IterOptions{NoFill: true})
	has = it.SeekGE(lo) && bytes.Compare(it.Key().User, hi) <= 0
	if err := it.Close(); err == nil && !has { // after an error, let the compaction report it
		return 0, false
	}
	return t.reader.Load().Between(lo, hi), true
}

// splitUnread splits the SSTables of which only a few parts are read, so that the other parts can
// become cold.
func (tm *tierManager) splitUnread(ctx context.Context, age int64) error {
	began := time.Now()
	for _, t := range tm.db.tablesWhere(func(t *table) bool { return t.remote == nil }) {
		spans, since := t.usage.Unread(int64(t.meta.Bytes), age-tm.readWindow())
		if len(spans) == 0 || tm.mustStayLocal(t) {
			continue
		}
		if tm.shouldYield(began) {
			break
		}

		// The spans are ranges of file offsets. The index converts them to key ranges.
		err := tm.splitTable(ctx, t, func() (unread []unreadRange) {
			for _, s := range spans {
				r := t.reader.Load()
				lower, upper := r.KeyAt(uint64(s.From)), r.KeyAt(uint64(s.To))
				if lower == nil || upper == nil {
					return nil // the index is unreadable, which a lookup or the scrubber reports
				}
				if bytes.Compare(upper, t.meta.Largest.User) > 0 {
					upper = keyAfter(t.meta) // do not extend into the next SSTable
				}
				unread = append(unread, unreadRange{lower: lower, upper: upper, since: since})
			}
			return unread
		})

		if err != nil {
			return err
		}
	}

	return nil
}

// splitTable rewrites a bottom-level SSTable, with separate SSTables for the ranges that unread
// returns. unread is called while t is open. splitTable does nothing if t is busy or not in the
// bottom level.
func (tm *tierManager) splitTable(
	ctx context.Context, t *table, unread func() []unreadRange,
) error {
	tm.db.mu.Lock()
	v := tm.db.state.Load().version
	level := v.levels.Bottom()
	if level == 0 || !tm.db.canClaimLocked(t) || !slices.Contains(v.tables[level], t) {
		tm.db.mu.Unlock()
		return nil
	}

	m := &compactionRun{maxWorkers: 1, workers: 1, Job: compaction.Job{
		Level: level, Target: level, Inputs: [2][]*sstable.Meta{{t.meta}},
		TableBytes: 2 * t.meta.Bytes, Idle: true, Reason: "unread"}}
	tm.db.compactor.beginJobLocked(m)
	tm.db.mu.Unlock()

	var err error
	m.unread = unread() // without DB.mu, because it may read the index
	if m.unread != nil {
		err = tm.db.compactor.runJobContext(ctx, m)
	}
	tm.db.compactor.endJob(m, err)
	return err
}
