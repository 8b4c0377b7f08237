package compaction

import (
	"cmp"
	"iter"
	"slices"

	"kvd/sstable"
)

// Levels that are within their targets may still contain garbage: data hidden by tombstones, large
// values overwritten by small ones, expired entries, and versions kept for closed snapshots.
//
// Each SSTable records how much smaller its puts and tombstones are than the versions that they
// shadow (Meta.Reclaimable). The writer estimates this by measuring the older versions of a sample
// of keys. Overwrites of equal size count as zero, because the level targets already bound their
// number.
//
// An entry that has expired for every reader (Limits.Expired) counts as a tombstone. Each SSTable
// records when a tenth, a quarter and the last of its data expire, and those bytes then count as
// its garbage. [Picker.NextExpiry] returns the next such time, so the caller need not poll. An
// SSTable that has expired entirely and has no older data below it is dropped without being read.
//
// There are two ways to reclaim garbage. A table is pushed down, that is, merged into the next
// level, so that its tombstones meet the data that they delete. Or it is rewritten in place, within
// its level, which drops the garbage that it contains itself. Either job is optional, and runs
// only if the garbage that it reclaims pays for the bytes that it rewrites. The call c.Pays(cost,
// garbage, 0) decides that; see [Credit.Pays]. Its last argument, the newly written bytes that the
// job merges, is always 0 here.
//
// A snapshot pins the versions that it can see: no job may drop them until it is closed. A remote
// table is one whose data is in an object store, and has to be downloaded for a job.

// Garbage is the Reason of jobs whose only purpose is to reclaim disk space.
const Garbage = "garbage"

// obsoleteEntries returns the number of entries of m that a compaction could drop if there were no
// snapshots and no data below: tombstones, and versions shadowed within the table.
func obsoleteEntries(m *sstable.Meta) uint64 { return min(m.Tombstones+m.Shadowed, m.Entries) }

// hasGarbage reports whether m may contain or shadow enough garbage to justify a compaction, now or
// when its entries expire. A remote table qualifies only by expiry: it has no other garbage when it
// is uploaded, and the tables above it account for what they shadow.
func hasGarbage(m *sstable.Meta) bool {
	if m.Expiry.First != 0 {
		return true
	}

	// A reclaimed byte pays for rewriting at most idleCredit bytes, the rate of an idle period.
	// Meta.Reclaimable counts only if it pays for rewriting m at that rate.
	return !m.IsRemote() && (obsoleteEntries(m) > 0 || m.Reclaimable*idleCredit >= m.Bytes)
}

// firstSnapshot returns the oldest snapshot in [from, to). Such a snapshot can separate two
// versions of a key whose sequence numbers are in [from, to].
func (o *Limits) firstSnapshot(from, to sstable.Seq) (sstable.Seq, bool) {
	if o == nil || o.Snapshots == nil {
		return 0, false
	}
	return o.Snapshots.FirstIn(from, to)
}

// snapshotBetween reports whether there is a snapshot in [from, to).
func (o *Limits) snapshotBetween(from, to sstable.Seq) bool {
	_, ok := o.firstSnapshot(from, to)
	return ok
}

// released returns Snapshots.Released.
func (o *Limits) released() uint64 {
	if o == nil || o.Snapshots == nil {
		return 0
	}
	return o.Snapshots.Released()
}

// unpinnedFraction estimates the fraction of the tombstones in m whose deleted data is not pinned
// by a snapshot. oldest is the lowest sequence number of that data. The tombstones up to the first
// snapshot that may see the data count as unpinned. They are assumed to be evenly distributed over
// the sequence numbers of m.
func (o *Limits) unpinnedFraction(m *sstable.Meta, oldest sstable.Seq) float64 {
	first, ok := o.firstSnapshot(oldest, m.MaxSeq)
	if !ok {
		return 1
	}
	if first < m.MinSeq {
		return 0
	}
	return float64(first-m.MinSeq+1) / float64(m.MaxSeq-m.MinSeq+1)
}

// reclaimableInPlace estimates the bytes of the entries that are certain to be dropped if m is
// rewritten within its level. In L0 and in the object store, only expiry justifies that.
func (l *Levels) reclaimableInPlace(level int, m *sstable.Meta, o *Limits) uint64 {
	if level == 0 || m.IsRemote() {
		return o.expiredBytes(m)
	}

	// A shadowed version can be dropped if no snapshot separates it from the newer one. A tombstone
	// can be dropped if no snapshot is older and it has nothing to hide.
	entries := uint64(0)
	if !o.snapshotBetween(m.MinSeq, m.MaxSeq) {
		entries = m.Shadowed
	}
	if m.Tombstones > 0 && !o.snapshotBetween(0, m.MaxSeq) && !l.overlapsBelow(level, m) {
		entries += m.Tombstones
	}
	return scale(m.Bytes, min(entries, m.Entries), m.Entries) + o.expiredBytes(m)
}

// below yields the older tables that overlap m: those of deeper levels, and those after it in L0.
func (l *Levels) below(level int, m *sstable.Meta) iter.Seq[*sstable.Meta] {
	return func(yield func(*sstable.Meta) bool) {
		lo, hi := m.Smallest.User, m.Largest.User
		if level == 0 {
			for _, t := range l[0][slices.Index(l[0], m)+1:] {
				if t.Overlaps(lo, hi) && !yield(t) {
					return
				}
			}
		}

		for i := level + 1; i < NumLevels; i++ {
			for _, t := range l.Overlaps(i, lo, hi) {
				if !yield(t) {
					return
				}
			}
		}
	}
}

// overlapsBelow reports whether an older table overlaps m.
func (l *Levels) overlapsBelow(level int, m *sstable.Meta) bool {
	for range l.below(level, m) {
		return true
	}
	return false
}

// shadowedBytes estimates the bytes below m that its entries shadow and that no snapshot pins. That
// is Meta.Reclaimable, or one entry of average size per tombstone if the writer has not measured
// it. It also returns the total size of the tables below m.
func (l *Levels) shadowedBytes(level int, m *sstable.Meta, o *Limits) (freed, below uint64) {
	if (m.Tombstones == 0 && m.Reclaimable == 0) || m.IsRemote() {
		return 0, 0
	}

	entries := uint64(0)
	oldest := m.MinSeq
	for t := range l.below(level, m) {
		entries += t.Entries
		below += t.Bytes
		oldest = min(oldest, t.MinSeq)
	}
	if entries == 0 {
		return 0, below
	}

	freed = min(cmp.Or(m.Reclaimable, scale(below, m.Tombstones, entries)), below)
	return uint64(float64(freed) * o.unpinnedFraction(m, oldest)), below
}

// scale returns n * part / whole.
func scale(n, part, whole uint64) uint64 {
	return uint64(float64(n) * float64(part) / float64(max(whole, 1)))
}

// Garbage estimates the bytes of a level's tombstones, the data that they delete, overwritten
// versions, and entries that have expired by now. Snapshots may pin some of those bytes.
func (l *Levels) Garbage(level int, now int64) (sum uint64) {
	o := &Limits{Expired: now}
	for _, m := range l[level] {
		if hasGarbage(m) {
			freed, _ := l.shadowedBytes(level, m, nil)
			sum += scale(m.Bytes, obsoleteEntries(m), m.Entries) + freed + o.expiredBytes(m)
		}
	}
	return sum
}

// Clean reports whether L0 is empty and no table has garbage, so that Pick can reclaim nothing
// even after a snapshot is closed.
func (p *Picker) Clean(l *Levels) bool {
	p.sizes.update(l)
	return len(l[0]) == 0 && p.sizes.withGarbage == [NumLevels]int{}
}

// pickGarbage picks a job that reclaims enough garbage to pay for itself. c must have no credit
// from reads (Credit.Wasted). Data that a snapshot pins stays until the snapshot is closed.
//
// A job within one level always drops an entry or an expired value, and any other job moves
// tombstones down, so the sequence of jobs terminates.
func (p *Picker) pickGarbage(l *Levels, t *Targets, c Credit, o *Limits) (Job, bool) {
	if p.noGarbage.stillValid(l, c, o) {
		return Job{}, false
	}

	p.sizes.update(l)
	if j, ok := p.levelZeroGarbageJob(l, t, c, o); ok {
		return j, true
	}

	for level := range l {
		if p.sizes.withGarbage[level] == 0 {
			continue
		}

		for _, m := range l[level] {
			if !hasGarbage(m) || o.anyBusy(m) {
				continue
			}

			// Pushing m down is tried first. Expired entries can also be dropped in place, so they
			// need not wait if that job has a conflict.
			j, ok := p.pushDownJob(l, t, level, m, c, o)
			if !ok || (o.expiredBytes(m) > 0 && o.conflicts(&j)) {
				j, ok = p.inPlaceJob(l, t, level, m, c, o)
			}
			if ok && !o.conflicts(&j) {
				j.Reason = Garbage
				return j, true
			}
		}
	}

	if j, ok := p.pickDeleted(l, t, c, o); ok {
		return j, true
	}
	p.noGarbage.record(l, c, o)
	return Job{}, false
}

// failedSearch records the state in which a search for garbage found nothing. A search examines all
// tables below each tombstone, and the Picker is called much more often than the result can change.
// It can change when the tree changes, a job ends, a snapshot is closed or entries expire.
type failedSearch struct {
	levels            Levels
	wasIdle           bool   // Credit.IsIdle
	until             int64  // see Limits.nextExpiry
	running           int    // number of running jobs
	released          uint64 // see Snapshots.Released
	deleted           RangeTombstoneStack
	remoteUnavailable bool // Limits.IsStoreUnreachable
}

// Forget discards the cached results of failed searches, so that the next search examines all
// tables. Call it when a table that was busy without a job becomes available and the tree has not
// changed.
func (p *Picker) Forget() {
	p.noGarbage = failedSearch{}
	p.noDrop = failedSearch{}
}

// record stores the state in which a search found nothing.
func (s *failedSearch) record(l *Levels, c Credit, o *Limits) {
	*s = failedSearch{levels: *l, wasIdle: c.IsIdle, until: o.nextExpiry(l)}
	if o != nil {
		s.running = len(o.Running)
		s.released = o.released()
		s.deleted = o.Deleted
		s.remoteUnavailable = o.IsStoreUnreachable
	}
}

// stillValid reports whether a search in the given state would also find nothing.
func (s *failedSearch) stillValid(l *Levels, c Credit, o *Limits) bool {
	for i := range l {
		if !isSameSlice(s.levels[i], l[i]) {
			return false
		}
	}

	if o == nil {
		o = new(Limits)
	}
	isStoreBack := s.remoteUnavailable && !o.IsStoreUnreachable
	hasBecomeIdle := c.IsIdle && !s.wasIdle
	hasJobEnded := len(o.Running) < s.running
	if isStoreBack || hasBecomeIdle || hasJobEnded {
		return false
	}
	return s.released == o.released() && s.deleted.same(o.Deleted) && o.Expired < s.until
}

// freedByPushDown is like shadowedBytes, but includes the space of the tombstones themselves.
func (l *Levels) freedByPushDown(level int, m *sstable.Meta, o *Limits) (freed, below uint64) {
	freed, below = l.shadowedBytes(level, m, o)
	if below > 0 && !o.snapshotBetween(0, m.MaxSeq) {
		// Tombstones take space even if they delete nothing. Each has a key and no value.
		own := scale(m.Bytes, m.Tombstones*uint64(len(m.Smallest.User)), m.RawBytes)
		freed += min(own, scale(m.Bytes, m.Tombstones, m.Entries))
	}
	return freed, below
}

// paysTogether reports whether the shadowed and range-deleted data of all inputs of j pays for
// rewriting its key range down to the bottom. If each table were judged separately, each could keep
// as much garbage as the credit tolerates.
func (l *Levels) paysTogether(j *Job, sizes *Sizes, c Credit, o *Limits) bool {
	var garbage [2]uint64 // indexed like j.Inputs
	for i, level := range []int{j.Level, j.Target} {
		for _, m := range j.Inputs[i] {
			if hasGarbage(m) {
				freed, _ := l.freedByPushDown(level, m, o)
				garbage[i] += freed
			}
			if o.hasDeleted() {
				garbage[i] += l.deletedBytes(level, slices.Index(l[level], m), sizes, o)
			}
		}
	}

	cost := j.InputBytes()
	lo, hi := j.Range()
	for level := j.Target + 1; level < NumLevels; level++ {
		cost += tablesBytes(l.Overlaps(level, lo, hi))
	}

	// The garbage of the upper tables must also pay for this first job by itself. Otherwise a few
	// deletes could cause it to be repeated after every flush.
	return Credit{IsIdle: true}.Pays(j.InputBytes(), garbage[0], 0) &&
		c.Pays(cost, garbage[0]+garbage[1], 0)
}

// levelZeroGarbageJob returns a job for a group of L0 tables that pay for it together.
func (p *Picker) levelZeroGarbageJob(l *Levels, t *Targets, c Credit, o *Limits) (Job, bool) {
	if p.sizes.withGarbage[0] == 0 && (len(l[0]) == 0 || !o.hasDeleted()) {
		return Job{}, false
	}
	for _, g := range p.config.l0Groups(l, t, l[0], o) {
		j, ok := p.config.pickL0(l, t, l[0], g.lo, g.hi, o)
		if ok && l.paysTogether(&j, &p.sizes.sizes, c, o) && !o.conflicts(&j) {
			j.Reason = Garbage
			return j, true
		}
	}
	return Job{}, false
}

// pushDownJob returns a job that moves m toward the data that it shadows, if that data pays for it.
func (p *Picker) pushDownJob(
	l *Levels, t *Targets, level int, m *sstable.Meta, c Credit, o *Limits,
) (Job, bool) {
	if level == 0 { // see levelZeroGarbageJob
		return Job{}, false
	}
	freed, below := l.freedByPushDown(level, m, o)
	if freed == 0 || !c.Pays(m.Bytes+below, freed, 0) {
		return Job{}, false
	}
	upper := []*sstable.Meta{m}
	lower := l.Overlaps(level+1, m.Smallest.User, m.Largest.User)
	j := makeJob(l, p.config, t, level, level+1, upper, lower)
	j.Move = p.isTrivialMove(&j)
	return j, true
}

// inPlaceJob is like pushDownJob, for the garbage that m contains.
func (p *Picker) inPlaceJob(
	l *Levels, t *Targets, level int, m *sstable.Meta, c Credit, o *Limits,
) (Job, bool) {
	if m.IsRemote() { // idleness does not make a download cheaper
		c.IsIdle = false
	}
	// Rewriting a table whenever a quarter of it has expired would write three times its size.
	// While writes continue, such a table is therefore left alone above the bottom level: they move
	// it down anyway, and the level targets bound its space.
	if level < bottomLevel && !c.IsIdle && o.isExpiringSteadily(m) {
		return Job{}, false
	}
	if inPlace := l.reclaimableInPlace(level, m, o); inPlace > 0 && c.Pays(m.Bytes, inPlace, 0) {
		return makeJob(l, p.config, t, level, level, []*sstable.Meta{m}, nil), true
	}
	return Job{}, false
}

// isExpiringSteadily reports whether m has begun to expire, and its remaining entries expire at a
// rate similar to that of its first quarter: they take at most remoteGraceFactor times as long.
// Despite its name, that factor applies to local tables here.
func (o *Limits) isExpiringSteadily(m *sstable.Meta) bool {
	e := m.Expiry
	return o.hasExpired(m) && o.Expired < e.Last &&
		(e.Last-e.Quarter)/remoteGraceFactor <= e.Quarter-e.First
}
