package compaction

import (
	"slices"

	"kvd/sstable"
)

const (
	// garbageIdle and garbageBusy are how many bytes may be rewritten to free one, while nobody
	// writes and while somebody does: hence a tenth and a quarter of the tree may stay garbage.
	idleRewriteRatio, busyRewriteRatio = 10, 4
)

// Garbage is the Reason of jobs that only free room.
const Garbage = "garbage"

// dead returns how many entries of a table a merge could do without, were there nothing below and
// no snapshot: tombstones, and versions that are behind a newer one in the table.
func obsoleteEntries(m *sstable.Meta) uint64 { return min(m.Tombstones+m.Shadowed, m.Entries) }

// wasteful reports whether a table may be worth a merge for the garbage that it has or causes. One
// in an object store is not: it would be fetched for that.
func hasGarbage(m *sstable.Meta) bool {
	return !m.Away() && (obsoleteEntries(m) > 0 || m.Buried*idleRewriteRatio >= m.Bytes)
}

// splits reports whether a snapshot sees one of two versions of a key and not the other, of which
// the older has sequence number from or later, and the newer one up to.
func (o *Limits) snapshotBetween(from, to sstable.Seq) bool {
	if o == nil {
		return false
	}
	at, _ := slices.BinarySearch(o.Snapshots, from)
	return at < len(o.Snapshots) && o.Snapshots[at] < to
}

// unheld returns which part of the tombstones of a table can free what they delete, the oldest of
// which has that sequence number: those up to the first snapshot that may see it. They are taken to
// be spread evenly over the sequence numbers of the table.
func (o *Limits) unpinnedFraction(m *sstable.Meta, oldest sstable.Seq) float64 {
	if !o.snapshotBetween(oldest, m.MaxSeq) {
		return 1
	}
	at, _ := slices.BinarySearch(o.Snapshots, oldest)
	first := o.Snapshots[at]
	if first < m.MinSeq {
		return 0
	}
	return float64(first-m.MinSeq+1) / float64(m.MaxSeq-m.MinSeq+1)
}

// loose returns the bytes that leave a table for certain when it is rewritten where it is.
func (l *Levels) reclaimableInPlace(level int, m *sstable.Meta, o *Limits) uint64 {
	entries := uint64(0)
	if !o.snapshotBetween(m.MinSeq, m.MaxSeq) {
		entries = m.Shadowed
	}
	if m.Tombstones > 0 && !o.snapshotBetween(0, m.MaxSeq) && !l.overlapsBelow(level, m) {
		entries += m.Tombstones
	}
	return scale(m.Bytes, min(entries, m.Entries), m.Entries)
}

// covers reports whether there are tables below one that share keys with it.
func (l *Levels) overlapsBelow(level int, m *sstable.Meta) bool {
	for i := level + 1; i < NumLevels; i++ {
		if len(l.Overlaps(i, m.Smallest.User, m.Largest.User)) > 0 {
			return true
		}
	}
	return false
}

// buried estimates the bytes below a table that its entries replace and no snapshot sees: for each
// tombstone an entry of the usual size there, and what overwrites are smaller than older versions.
// It also returns the size of all that is below. Of level 0 older tables are below newer ones.
func (l *Levels) shadowedBytes(level int, m *sstable.Meta, o *Limits) (freed, below uint64) {
	if m.Tombstones == 0 && m.Buried == 0 {
		return 0, 0
	}
	entries, oldest := uint64(0), m.MinSeq
	count := func(t *sstable.Meta) {
		entries += t.Entries
		below += t.Bytes
		oldest = min(oldest, t.MinSeq)
	}
	if level == 0 {
		for _, t := range l[0][slices.Index(l[0], m)+1:] {
			if t.Overlaps(m.Smallest.User, m.Largest.User) {
				count(t)
			}
		}
	}
	for i := level + 1; i < NumLevels; i++ {
		for _, t := range l.Overlaps(i, m.Smallest.User, m.Largest.User) {
			count(t)
		}
	}
	if entries == 0 {
		return 0, below
	}
	freed = min(scale(below, min(m.Tombstones, entries), entries)+m.Buried, below)
	return uint64(float64(freed) * o.unpinnedFraction(m, oldest)), below
}

// share returns part/whole of n.
func scale(n, part, whole uint64) uint64 {
	return uint64(float64(n) * float64(part) / float64(max(whole, 1)))
}

// Garbage estimates the bytes that tombstones, what they delete, and versions behind newer ones of
// the same table take. Some may be there for a snapshot.
func (l *Levels) Garbage() uint64 {
	var sum, total uint64
	for level := range l {
		for _, m := range l[level] {
			total += m.Bytes
			if hasGarbage(m) {
				freed, _ := l.shadowedBytes(level, m, nil)
				sum += scale(m.Bytes, obsoleteEntries(m), m.Entries) + freed
			}
		}
	}
	return min(sum, total)
}

// Clean reports whether there is nothing in the tree that PickIdle or a closed snapshot could make
// garbage of.
func (p *Picker) Clean(l *Levels) bool {
	p.sizes.update(l)
	return len(l[0]) == 0 && p.sizes.withGarbage == [NumLevels]int{}
}

// pickGarbage picks a job that frees at least one byte for each cost that it rewrites. A job that
// stays in its level drops something for certain, every other takes tombstones one level down: so
// there is an end to them. What a snapshot sees waits until it is closed.
func (p *Picker) pickGarbage(l *Levels, t *Targets, cost uint64, o *Limits) (Job, bool) {
	if p.noGarbage.stillValid(l, cost, o) {
		return Job{}, false
	}
	p.sizes.update(l)
	for level := range l {
		if p.sizes.withGarbage[level] == 0 {
			continue
		}
		for _, m := range l[level] {
			if !hasGarbage(m) || o.anyBusy(m) {
				continue
			}
			j, ok := p.garbageJob(l, t, level, m, cost, o)
			if ok && !o.conflicts(&j) {
				j.Reason = Garbage
				return j, true
			}
		}
	}
	if j, ok := p.pickDeleted(l, t, cost, o); ok {
		return j, true
	}
	p.noGarbage.record(l, cost, o)
	return Job{}, false
}

// search is one for garbage. It looks at all that is below each tombstone, and pickers are asked
// far more often than there is anything new: another tree, a job less in the way, a snapshot less.
type failedSearch struct {
	levels            Levels
	cost              uint64
	running           int
	snapshots         []sstable.Seq
	deleted           RangeTombstones
	remoteUnavailable bool
}

// Forget is for when a table is free again that was busy without a job, with the tree as it was:
// the next search looks at all tables.
func (p *Picker) Forget() { p.noGarbage, p.noDrop = failedSearch{}, failedSearch{} }

// note remembers that there was nothing to find.
func (s *failedSearch) record(l *Levels, cost uint64, o *Limits) {
	*s = failedSearch{levels: *l, cost: cost}
	if o != nil {
		s.running, s.snapshots, s.deleted = len(o.Running), o.Snapshots, o.Deleted
		s.remoteUnavailable = o.Away
	}
}

// covers reports whether another search would find no more than this one.
func (s *failedSearch) stillValid(l *Levels, cost uint64, o *Limits) bool {
	for i := range l {
		was, is := s.levels[i], l[i]
		if len(was) != len(is) || len(is) > 0 && &was[0] != &is[0] {
			return false
		}
	}
	if s.remoteUnavailable && (o == nil || !o.Away) {
		return false
	}
	if o == nil {
		return cost <= s.cost && s.running == 0 && len(s.snapshots) == 0
	}
	if len(o.Deleted) != len(s.deleted) || len(o.Deleted) > 0 && &o.Deleted[0] != &s.deleted[0] {
		return false
	}
	n := len(s.snapshots)
	return cost <= s.cost && s.running <= len(o.Running) && n <= len(o.Snapshots) &&
		slices.Equal(s.snapshots, o.Snapshots[:n])
}

// rid returns the job that frees what a table has or causes of garbage, if it is worth its cost.
func (p *Picker) garbageJob(
	l *Levels, t *Targets, level int, m *sstable.Meta, cost uint64, o *Limits,
) (Job, bool) {
	freed, below := l.shadowedBytes(level, m, o)
	if level == 0 {
		if freed*cost < below {
			return Job{}, false
		}
		j, ok := p.config.pickL0(l, t, l[0], m.Smallest.User, m.Largest.User, o)
		return j, ok && freed*cost >= j.InputBytes()
	}
	if freed > 0 && freed*cost >= m.Bytes+below {
		lower := l.Overlaps(level+1, m.Smallest.User, m.Largest.User)
		j := makeJob(l, p.config, t, level, level+1, []*sstable.Meta{m}, lower)
		j.Move = p.isTrivialMove(&j)
		return j, true
	}
	if inPlace := l.reclaimableInPlace(level, m, o); inPlace > 0 && inPlace*cost >= m.Bytes {
		return makeJob(l, p.config, t, level, level, []*sstable.Meta{m}, nil), true
	}
	return Job{}, false
}
