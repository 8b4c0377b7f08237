package lsm

import (
	"bytes"
	"context"
	"slices"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/remote"
	"kvd/sstable"
)

// Tables move to the object store whole, so what is read and what is not has to be in different
// tables, and has to stay so. In a cluster both lie in turns: each partition has a piece of every
// prefix. Therefore
//
//   - a table of which the same few parts are read again and again is cut (splitUnread),
//   - a merge leaves a table of the deepest level alone for which it brings no key, and a few keys
//     do not make an old table young (spare),
//   - and tables that nobody has read for a while are not joined with others (leavingLocked).

// unreadRange is keys in [lower, upper) that have not been in use since some age.
type unreadRange struct {
	lower, upper []byte
	since        int64
	was          *remote.Usage // of the table that had them: a little may have been read; or nil
}

func (r unreadRange) holds(m *sstable.Meta) bool {
	return bytes.Compare(r.lower, m.Smallest.User) <= 0 &&
		bytes.Compare(m.Largest.User, r.upper) < 0
}

// keyAfter returns the first key after those of a table.
func keyAfter(m *sstable.Meta) []byte { return append(slices.Clip(m.Largest.User), 0) }

// coldCutoff is the age since which nobody has read a table that is due to move now.
func (tm *tierManager) coldCutoff() int64 { return tm.db.age() - seconds(tm.db.opts.Tier.After) }

// backdateUnread tells the tables of the deepest level that lie within the ranges when they were
// read.
func (tm *tierManager) backdateUnread(ranges []unreadRange) {
	for _, r := range ranges {
		for _, t := range tm.bottomTables(r) {
			if !r.holds(t.meta) || t.usage.LastUsed.Load() <= r.since {
				continue
			}
			t.usage.LastUsed.Store(r.since)
			if r.was != nil {
				t.usage.Count.Add(r.was.Count.Load())
				t.usage.Bytes.Add(r.was.Bytes.Load())
			}
		}
	}
}

// bottomTables returns the tables of the deepest level that have keys of the range, or around it.
// They may be closed at any moment.
func (tm *tierManager) bottomTables(r unreadRange) []*table {
	v := tm.db.state.Load().version
	bottom := v.levels.Bottom()
	if bottom == 0 {
		return nil
	}
	tables := v.tables[bottom][find(v.tables[bottom], r.lower):]
	n := 0
	for n < len(tables) && tables[n].within(r.lower, r.upper) {
		n++
	}
	return tables[:n]
}

// isLeaving reports whether a table of the deepest level is in the store, or has not been read for
// so long that it may well be going there.
func (tm *tierManager) isLeaving(t *table, age int64) bool {
	return t.inStore() || t.usage.LastUsed.Load() < age-tm.readWindow() && !tm.mustStayLocal(t)
}

// leavingLocked is compaction.Limits.Leaving for a version, while the caller holds mu. The last
// table before Tier.Upper is among them: joined with the next one it could never move.
func (tm *tierManager) leavingLocked(v *version) func(level, i int) bool {
	age, bottom := tm.db.age(), v.levels.Bottom()
	return func(level, i int) bool {
		tables := v.tables[level]
		if level == 0 {
			return false
		}
		if tm.marked.overlaps(tables[i].meta) {
			return true
		}
		isLast := i+1 < len(tables) && !tm.mustStayLocal(tables[i]) && tm.mustStayLocal(tables[i+1])
		return level == bottom && (isLast || tm.isLeaving(tables[i], age))
	}
}

// adjustJob returns the job as it is to be run, and which of its keys nobody reads. tables has its
// inputs, which are of v.
func (tm *tierManager) adjustJob(m *compactionRun, v *version, tables map[uint64]*table) (
	job compaction.Job, unread []unreadRange,
) {
	job, unread = m.Job, m.unread
	if tm.db.opts.Tier.Store == nil || job.Drop || job.Target == 0 {
		return job, nil
	}
	if job.Level != job.Target { // a join that is cut would be picked again and again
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
	job.Move = job.Move && !slices.ContainsFunc(job.Cuts, func(cut []byte) bool {
		moved := job.Inputs[0][0]
		return bytes.Compare(moved.Smallest.User, cut) < 0 &&
			bytes.Compare(cut, moved.Largest.User) <= 0
	})
	return job, unread
}

// spareTargets takes out of a job each table of its target that gets no key from above, but for
// small ones in use, which had better be joined. It returns the ranges of the leaving ones that
// grow by a sixteenth at most, not counting what is marked: these stay one table, as old as they
// are.
func (tm *tierManager) spareTargets(job *compaction.Job, tables map[uint64]*table,
	marked []unreadRange) (
	unread []unreadRange,
) {
	lower, full := job.Inputs[1], job.TableBytes
	job.Inputs[1] = nil
	for _, m := range lower {
		t, meets, brought := tables[m.Num], false, uint64(0)
		for _, above := range job.Inputs[0] {
			n, has := tables[above.Num].bytesOverlapping(m)
			meets = meets || has
			if !slices.ContainsFunc(marked, func(r unreadRange) bool { return r.holds(above) }) {
				brought += n
			}
		}
		isLeaving := tm.isLeaving(t, tm.db.age())
		if !meets && (isLeaving || t.remote != nil || m.Bytes >= remote.MinSpanBytes) {
			job.Cuts = append(job.Cuts, m.Smallest.User)
			continue
		}
		job.Inputs[1] = append(job.Inputs[1], m)
		if !isLeaving || brought*remote.UsedFraction > m.Bytes {
			continue
		}
		since := t.usage.LastUsed.Load()
		if t.inStore() {
			since = tm.coldCutoff()
		}
		unread = append(unread, unreadRange{m.Smallest.User, keyAfter(m), since, t.usage})
		// A full table would shed a sliver with each merge, and nothing joins these.
		if room := m.Bytes + m.Bytes/8; room <= 2*full {
			job.TableBytes = max(job.TableBytes, room)
		}
	}
	return unread
}

// bytesOverlapping returns about how many bytes the table has between the first and the last key of
// another one. That it has no key there is certain.
func (t *table) bytesOverlapping(to *sstable.Meta) (n uint64, has bool) {
	lo, hi := to.Smallest.User, to.Largest.User
	switch {
	case !t.meta.Overlaps(lo, hi):
		return 0, false
	case t.remote != nil:
		return t.meta.Bytes, true
	}
	it := t.reader.NewIter(sstable.IterOptions{NoFill: true})
	has = it.SeekGE(lo) && bytes.Compare(it.Key().User, hi) <= 0
	if err := it.Close(); err == nil && !has { // of an error the merge will tell
		return 0, false
	}
	return t.reader.Between(lo, hi), true
}

// splitUnread cuts the tables that are in use by few of their parts. The other parts then age by
// themselves.
func (tm *tierManager) splitUnread(ctx context.Context, age int64) error {
	began := time.Now()
	for _, t := range tm.db.tablesWhere(func(t *table) bool { return t.remote == nil }) {
		stretches, since := t.usage.Unread(int64(t.meta.Bytes), age-tm.readWindow())
		if len(stretches) == 0 || tm.mustStayLocal(t) {
			continue
		}
		if tm.shouldYield(began) {
			break
		}
		err := tm.splitTable(ctx, t, func() (unread []unreadRange) {
			for _, s := range stretches {
				lower, upper := t.reader.KeyAt(uint64(s.From)), t.reader.KeyAt(uint64(s.To))
				if bytes.Compare(upper, t.meta.Largest.User) > 0 {
					upper = keyAfter(t.meta) // not into the next table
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

// splitTable writes a table of the deepest level anew, with tables of their own for the ranges that
// unread returns; that is called while the table is open. It does nothing if t is busy or not in
// the deepest level.
func (tm *tierManager) splitTable(
	ctx context.Context, t *table, unread func() []unreadRange,
) error {
	tm.db.mu.Lock()
	v := tm.db.state.Load().version
	level := v.levels.Bottom()
	if level == 0 || !tm.db.isFreeLocked(t) || !slices.Contains(v.tables[level], t) {
		tm.db.mu.Unlock()
		return nil
	}
	m := &compactionRun{maxWorkers: 1, workers: 1, unread: unread(), Job: compaction.Job{
		Level: level, Target: level, Inputs: [2][]*sstable.Meta{{t.meta}},
		TableBytes: 2 * t.meta.Bytes, Idle: true, Reason: "unread"}}
	tm.db.compactor.beginJobLocked(m)
	tm.db.mu.Unlock()
	err := tm.db.compactor.runJobContext(ctx, m)
	tm.db.compactor.endJob(m, err)
	return err
}
