package compaction

import (
	"slices"

	"kvd/sstable"
)

// This file picks the jobs that reclaim data deleted by range tombstones; see [RangeTombstones]. A
// table that is deleted entirely is dropped without being read. One that is deleted in part is
// rewritten if the deleted bytes pay for the job; see [Credit.Pays]. Limits.Deleted has the range
// tombstones, as several lists that may overlap each other.

// rangeTombstoneCost is the benefit, in bytes, of removing a range tombstone, in addition to the
// data that it deletes. Every read checks the range tombstones, and one is removed only when all
// tables that it affects have been rewritten. Counting this benefit limits them to a small number
// per megabyte of the tree. It is not disk space, so the estimates of garbage leave it out.
const rangeTombstoneCost = 16 << 10

// PickDrop returns a delete-only compaction, which removes tables that range tombstones cover
// entirely, or whose entries have all expired. It records a search that finds nothing in p.noDrop,
// and does not repeat it in the same state.
func (p *Picker) PickDrop(l *Levels, o *Limits) (Job, bool) {
	if !o.mayDropTables() || p.noDrop.stillValid(l, Credit{}, o) {
		return Job{}, false
	}
	j, ok := o.dropJob(l, func(*sstable.Meta) bool { return true })
	if !ok {
		p.noDrop.record(l, Credit{}, o)
	}
	return j, ok
}

// mayDropTables reports whether there are range tombstones or an expiry time, without which no
// table can be dropped unread.
func (o *Limits) mayDropTables() bool { return o != nil && (len(o.Deleted) > 0 || o.Expired != 0) }

// dropJob returns a delete-only compaction of fully deleted or expired tables, among those wanted,
// of the first level that has any. It includes corrupt tables, because it does not read them.
func (o *Limits) dropJob(l *Levels, wanted func(*sstable.Meta) bool) (Job, bool) {
	if !o.mayDropTables() {
		return Job{}, false
	}

	for level, tables := range l {
		var gone []*sstable.Meta
		for _, m := range tables {
			if !wanted(m) {
				continue
			}
			isObsolete := o.Deleted.covers(m) || o.isFullyExpired(l, level, m)
			if isObsolete && !o.inUse(m) {
				gone = append(gone, m)
			}
		}
		if len(gone) > 0 {
			j := Job{Level: level, Target: level, Drop: true, Reason: "deleted"}
			j.Inputs[0] = gone
			return j, true
		}
	}

	return Job{}, false
}

// withoutCovered returns j without the inputs whose entries are all deleted by the given range
// tombstones. Those inputs need not be read.
func (j Job) withoutCovered(deleted RangeTombstones) Job {
	if len(deleted) > 0 {
		stack := RangeTombstoneStack{deleted}
		for i, tables := range j.Inputs {
			j.Inputs[i] = slices.DeleteFunc(slices.Clone(tables), stack.covers)
		}
	}
	return j
}

// pickDeleted picks a table to rewrite without its range-deleted keys, if they pay for that. It
// leaves L0 to levelZeroGarbageJob.
func (p *Picker) pickDeleted(l *Levels, t *Targets, c Credit, o *Limits) (Job, bool) {
	for level := 1; level < NumLevels; level++ {
		if j, ok := p.pickDeletedIn(l, t, level, c, o); ok {
			return j, true
		}
	}
	return Job{}, false
}

// pickDeletedIn is pickDeleted for one level.
func (p *Picker) pickDeletedIn(l *Levels, t *Targets, level int, c Credit, o *Limits) (
	Job, bool,
) {
	if !o.hasDeleted() {
		return Job{}, false
	}

	for i, m := range l[level] {
		if o.anyBusy(m) {
			continue
		}
		d := o.rangeDeleted(level, i, m)
		if !c.Pays(rewriteCost(l[level][i:i+1]), d.bytes+d.tombstones*rangeTombstoneCost, 0) {
			continue
		}
		j := makeJob(l, p.config, t, level, level, []*sstable.Meta{m}, nil)
		j.Reason = "deleted"
		if !o.conflicts(&j) {
			return j, true
		}
	}

	return Job{}, false
}

func (o *Limits) hasDeleted() bool { return o != nil && len(o.Deleted) > 0 }

// mayDeleteFrom reports whether a range tombstone may delete an entry of m.
func (o *Limits) mayDeleteFrom(m *sstable.Meta) bool {
	return o != nil && slices.ContainsFunc(o.Deleted.Overlapping(m.Smallest.User, m.Largest.User),
		func(t RangeTombstone) bool { return t.mayDeleteFrom(m) })
}

const (
	// exactTombstones is the number of tombstones over one table up to which each is examined.
	exactTombstones = 64
	// If there are more, they are sampled: consecutive tombstones that together span at most
	// 1/sampledParts of the table are represented by one of them. A tombstone that deletes more
	// than that is never missed.
	sampledParts = 16
)

// deletion sums the range tombstones that affect a table, and the bytes that they delete from it.
type deletion struct{ tombstones, bytes uint64 }

// add records count tombstones like t, whose ranges together hold the given bytes of m.
func (d *deletion) add(m *sstable.Meta, t RangeTombstone, count, covered uint64) {
	if !t.mayDeleteFrom(m) {
		return
	}
	// Entries that are newer than t survive. Assume that sequence numbers are evenly distributed.
	if t.Seq <= m.MaxSeq {
		covered = scale(covered, uint64(t.Seq-m.MinSeq), uint64(m.MaxSeq-m.MinSeq+1))
	}
	d.tombstones += count
	d.bytes += covered
}

// rangeDeleted estimates what range tombstones delete from m, which is table i of the level. Its
// cost is logarithmic in their number.
func (o *Limits) rangeDeleted(level, i int, m *sstable.Meta) (d deletion) {
	lo := m.Smallest.User
	hi := m.Largest.User
	n := 0
	for _, r := range o.Deleted {
		n += len(r.overlapping(lo, hi))
	}

	if n > exactTombstones {
		for _, r := range o.Deleted { // keys that several lists delete are counted repeatedly
			o.sampleDeleted(&d, level, i, m, r.overlapping(lo, hi))
		}
	} else if n > 0 {
		for _, t := range o.Deleted.Overlapping(lo, hi) {
			d.add(m, t, 1, o.Between(level, i, t.Lower, t.Upper))
		}
	}
	return d
}

// sampleDeleted implements rangeDeleted for a long list of tombstones that overlap m. It halves the
// list until a part spans little of the table, and extrapolates from that part's middle tombstone.
func (o *Limits) sampleDeleted(d *deletion, level, i int, m *sstable.Meta, r RangeTombstones) {
	if len(r) == 0 {
		return
	}

	half := len(r) / 2
	spanned := o.Between(level, i, r[0].Lower, r[len(r)-1].Upper)
	if len(r) == 1 || spanned <= m.Bytes/sampledParts {
		t := r[half]
		count := uint64(len(r))
		d.add(m, t, count, min(count*o.Between(level, i, t.Lower, t.Upper), spanned))
		return
	}
	o.sampleDeleted(d, level, i, m, r[:half])
	o.sampleDeleted(d, level, i, m, r[half:])
}

// deletedBytes estimates the bytes that range tombstones delete from table i of a level. The
// estimate comes from the index, which shows no bytes for a range within one block. Each tombstone
// is therefore assumed to delete at least one average entry. That entry is in only one of the
// sorted runs, so each run counts a share of it in proportion to its size. A sorted run is one
// table of L0, or a whole deeper level.
func (l *Levels) deletedBytes(level, i int, sizes *Sizes, o *Limits) uint64 {
	m := l[level][i]
	runBytes := sizes[level]
	if level == 0 {
		runBytes = m.Bytes
	}

	d := o.rangeDeleted(level, i, m)
	const maxEntryBytes = 4 << 10 // a larger entry has a block of its own, which the index shows
	entryBytes := min(scale(m.Bytes, d.tombstones, m.Entries), d.tombstones*maxEntryBytes)
	entryBytes = scale(entryBytes, runBytes, sizes.Total())
	return min(max(d.bytes, entryBytes), m.Bytes)
}

// DeletedBytes estimates the table bytes that range tombstones delete.
func (l *Levels) DeletedBytes(o *Limits) (sum uint64) {
	if !o.hasDeleted() {
		return 0
	}
	sizes := l.Sizes()
	for level := range l {
		for i := range l[level] {
			sum += l.deletedBytes(level, i, &sizes, o)
		}
	}
	return sum
}
