package compaction

import (
	"bytes"

	"kvd/sstable"
)

// tombstoneBytes is what a range tombstone counts beside what it deletes, when it is decided
// whether a table is worth a merge: every read has to look at them, and they end only when each
// table that they touch was rewritten. So there are never more than some per megabyte of the tree.
const rangeTombstoneCost = 16 << 10

// PickDrop returns a job that takes tables away of which range tombstones have left nothing.
func (p *Picker) PickDrop(l *Levels, o *Limits) (Job, bool) {
	if o == nil || len(o.Deleted) == 0 || p.noDrop.stillValid(l, 0, o) {
		return Job{}, false
	}
	for level, tables := range l {
		var gone []*sstable.Meta
		for _, m := range tables {
			if o.Deleted.covers(m) && !o.anyBusy(m) {
				gone = append(gone, m)
			}
		}
		if len(gone) > 0 {
			j := Job{Level: level, Target: level, Drop: true, Reason: "deleted"}
			j.Inputs[0] = gone
			return j, true
		}
	}
	p.noDrop.record(l, 0, o)
	return Job{}, false
}

// pickDeleted picks a table to rewrite without what range tombstones delete, if that frees a byte
// for each cost. Level 0 is merged soon enough.
func (p *Picker) pickDeleted(l *Levels, t *Targets, cost uint64, o *Limits) (Job, bool) {
	for level := 1; level < NumLevels; level++ {
		if j, ok := p.pickDeletedIn(l, t, level, cost, o); ok {
			return j, true
		}
	}
	return Job{}, false
}

func (p *Picker) pickDeletedIn(l *Levels, t *Targets, level int, cost uint64, o *Limits) (
	Job, bool,
) {
	if o == nil || len(o.Deleted) == 0 {
		return Job{}, false
	}
	for i, m := range l[level] {
		if o.anyBusy(m) || o.rangeDeletedBytes(level, i, m)*cost < rewriteCost(l[level][i:i+1]) {
			continue
		}
		j := makeJob(l, p.config, t, level, level, []*sstable.Meta{m}, nil)
		if j.Reason = "deleted"; !o.conflicts(&j) {
			return j, true
		}
	}
	return Job{}, false
}

// touching returns those over the table that may delete something in it.
func (r RangeTombstones) affecting(m *sstable.Meta) (found RangeTombstones) {
	for i, _ := r.Find(m.Smallest.User); i < len(r); i++ {
		if bytes.Compare(r[i].Lower, m.Largest.User) > 0 {
			break
		}
		if r[i].mayDeleteFrom(m) {
			found = append(found, r[i])
		}
	}
	return found
}

// deletes reports whether range tombstones may delete something in the table.
func (o *Limits) mayDeleteFrom(m *sstable.Meta) bool {
	return o != nil && len(o.Deleted.affecting(m)) > 0
}

// deleted estimates the bytes of a table that range tombstones delete, and adds what these cost.
func (o *Limits) rangeDeletedBytes(level, i int, m *sstable.Meta) (sum uint64) {
	for _, t := range o.Deleted.affecting(m) {
		n := o.Between(level, i, t.Lower, t.Upper)
		if t.Seq <= m.MaxSeq { // as if entries were spread evenly over their sequence numbers
			n = scale(n, uint64(t.Seq-m.MinSeq), uint64(m.MaxSeq-m.MinSeq+1))
		}
		sum += n + rangeTombstoneCost
	}
	return sum
}

// DeletedBytes estimates how much of the tables range tombstones delete.
func (l *Levels) DeletedBytes(o *Limits) (sum uint64) {
	if len(o.Deleted) == 0 {
		return 0
	}
	for level := range l {
		for i, m := range l[level] {
			sum += min(o.rangeDeletedBytes(level, i, m), m.Bytes)
		}
	}
	return sum
}
