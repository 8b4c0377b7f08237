package compaction

import (
	"bytes"

	"kvd/sstable"
)

// rangeTombstoneCost is the benefit, in bytes, of removing a range tombstone, in addition to the
// data that it deletes. Every read checks the range tombstones, and one is removed only when all
// tables that it affects have been rewritten. This cost limits them to a small number per megabyte
// of the tree.
const rangeTombstoneCost = 16 << 10

// PickDrop returns a delete-only compaction, which removes tables that range tombstones cover
// entirely.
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

// pickDeleted picks a table to rewrite without its range-deleted keys, if that reclaims at least
// one byte per cost bytes rewritten. It skips L0, which is compacted soon anyway.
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

// affecting returns the tombstones that may delete an entry of m.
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

// mayDeleteFrom reports whether a range tombstone may delete an entry of m.
func (o *Limits) mayDeleteFrom(m *sstable.Meta) bool {
	return o != nil && len(o.Deleted.affecting(m)) > 0
}

// rangeDeletedBytes estimates the bytes that range tombstones delete from m, which is table i of
// the level, plus rangeTombstoneCost for each of those tombstones.
func (o *Limits) rangeDeletedBytes(level, i int, m *sstable.Meta) (sum uint64) {
	for _, t := range o.Deleted.affecting(m) {
		n := o.Between(level, i, t.Lower, t.Upper)
		if t.Seq <= m.MaxSeq { // assume that sequence numbers are evenly distributed
			n = scale(n, uint64(t.Seq-m.MinSeq), uint64(m.MaxSeq-m.MinSeq+1))
		}
		sum += n + rangeTombstoneCost
	}
	return sum
}

// DeletedBytes estimates the table bytes that range tombstones delete.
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
