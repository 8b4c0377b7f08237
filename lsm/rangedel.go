package lsm

import (
	"bytes"
	"math"
	"slices"

	"kvd/compaction"
	"kvd/lsm/kv"
	"kvd/sstable"
)

// DeleteRange removes all keys in [lower, upper) with one small write, regardless of their number.
// A nil or empty bound is unbounded, so DeleteRange(nil, nil, d) empties the database. Reads see
// the deletion immediately, and existing snapshots are unaffected. After the next flush, SSTables
// that contain only deleted keys are removed without being read.
//
// DeleteRange returns the same errors as [DB.Put], and a [*RangeError] if upper is less than lower.
func (db *DB) DeleteRange(lower, upper []byte, d Durability) error {
	b := db.batch()
	b.DeleteRange(lower, upper)
	err := db.Apply(b, d)
	db.batches.Put(b)
	return err
}

// rangeLayers are all range tombstones that may delete something, as readers see them. The layers
// are in their order, the oldest first. Every reader sees a layer whole or not at all. A reader
// that begins later sees all of them, so layers with no snapshot between them are joined, the newer
// over the older, and the same goes for the start of a memtable: what is older is flushed before
// it. Sizes fall by half from layer to layer, or to add one of many would cost as much as all.
//
// A list is never changed. Nil is an empty one.
type rangeLayers []rangeLayer

type rangeLayer struct {
	compaction.RangeTombstones
	newest sstable.Seq // at least that of each
}

// with adds newer tombstones, which need not be visible yet. All others are. cuts are the sequence
// numbers of snapshots and of the starts of memtables.
func (r rangeLayers) with(list compaction.RangeTombstones, cuts []sstable.Seq) rangeLayers {
	if len(list) == 0 {
		return r
	}
	next := slices.Clone(r)
	for n := len(next); n > 1; n-- {
		older, newer := next[n-2], next[n-1]
		apart := func(cut sstable.Seq) bool { return older.newest <= cut && cut < newer.newest }
		if len(older.RangeTombstones) > 2*len(newer.RangeTombstones) ||
			slices.ContainsFunc(cuts, apart) {
			break
		}
		newer.RangeTombstones = newer.Onto(older.RangeTombstones)
		next = append(next[:n-2], newer)
	}
	return append(next, rangeLayer{list, list.Newest()})
}

// without takes out what has ended.
func (r rangeLayers) without(ended compaction.RangeTombstones) (left rangeLayers) {
	if len(ended) == 0 {
		return r
	}
	for _, l := range r {
		if l.RangeTombstones = l.Without(ended); len(l.RangeTombstones) > 0 {
			left = append(left, l)
		}
	}
	return left
}

// within returns those newer than after and up to upTo, both of which are cuts, as one list.
func (r rangeLayers) within(after, upTo sstable.Seq) (all compaction.RangeTombstones) {
	for _, l := range slices.Backward(r) {
		if after < l.newest && l.newest <= upTo {
			all = all.Onto(l.RangeTombstones)
		}
	}
	return all
}

// over returns the number of the newest tombstone over user that a reader at seq sees, 0 if there
// is none.
func (r rangeLayers) over(user []byte, seq sstable.Seq) sstable.Seq {
	for i := len(r) - 1; i >= 0; i-- {
		if r[i].newest > seq {
			continue
		}
		if j, in := r[i].Find(user); in {
			return r[i].RangeTombstones[j].Seq
		}
	}
	return 0
}

// rangeView is over for a reader that asks for neighbours: it remembers how far an answer holds.
type rangeView struct {
	layers   rangeLayers // that the reader sees
	from, to []byte      // the answer is that of keys in [from, to)
	seq      sstable.Seq // the answer
}

// viewAt returns the view of a reader at seq, nil if it sees none.
func (r rangeLayers) viewAt(seq sstable.Seq) *rangeView {
	for len(r) > 0 && r[len(r)-1].newest > seq {
		r = r[:len(r)-1]
	}
	if len(r) == 0 {
		return nil
	}
	return &rangeView{layers: r, from: []byte{}, to: []byte{}}
}

// deletes reports whether the entry with that key is deleted by a range tombstone.
func (v *rangeView) deletes(k sstable.Key) bool {
	if bytes.Compare(k.User, v.from) < 0 || v.to != nil && bytes.Compare(k.User, v.to) >= 0 {
		v.look(k.User)
	}
	return k.Seq() < v.seq
}

func (v *rangeView) look(user []byte) {
	v.seq, v.from, v.to = 0, []byte{}, nil
	for _, l := range slices.Backward(v.layers) {
		i, in := l.Find(user)
		from, to := []byte{}, []byte(nil)
		switch {
		case in:
			from, to = l.RangeTombstones[i].Lower, l.RangeTombstones[i].Upper
			v.seq = l.RangeTombstones[i].Seq
		case i < len(l.RangeTombstones):
			to = l.RangeTombstones[i].Lower
		}
		if !in && i > 0 {
			from = l.RangeTombstones[i-1].Upper
		}
		if bytes.Compare(from, v.from) > 0 {
			v.from = from
		}
		if before(to, v.to) {
			v.to = to
		}
		if in {
			return // what is under it does not matter
		}
	}
}

// rangesOf returns the range tombstones of a record whose first write has that number.
func rangesOf(record []byte, first sstable.Seq) compaction.RangeTombstones {
	var all rangeLayers
	for ops := kv.WritesOf(record); ops.Next(); first++ {
		if ops.Kind == kv.KindDeleteRange {
			t := compaction.RangeTombstone{Lower: bytes.Clone(ops.Key), Seq: first}
			if len(ops.Value) > 0 {
				t.Upper = bytes.Clone(ops.Value)
			}
			all = all.with(compaction.RangeTombstones{t}, nil)
		}
	}
	return all.within(0, math.MaxUint64)
}

// deleteRanges makes the range tombstones of a commit known to readers, before it is visible.
func (db *DB) deleteRanges(record []byte, first sstable.Seq) {
	ranges := rangesOf(record, first)
	db.published.wait(first - 1) // who reads the next state sees all others
	db.mu.Lock()
	defer db.mu.Unlock()
	s := db.state.Load()
	cuts := append(db.snapshotSeqsLocked(), s.mem.base)
	for _, m := range s.frozen {
		cuts = append(cuts, m.base)
	}
	db.ranges = db.ranges.with(ranges, cuts)
	db.rangeWrites++
	db.setStateLocked(s.mem, db.frozen, s.version)
}

// emptied lets scans pass over the range that a commit of one write has deleted.
func (db *DB) emptied(record []byte, seq sstable.Seq) {
	if ops := kv.WritesOf(record); ops.Next() {
		db.foundHole(ops.Key, orOpen(ops.Value), seq, holeMerge-1)
	}
}

// admitRanges sees to it that versions that know nothing of range tombstones refuse the database
// before the log has one.
func (db *DB) admitRanges() error {
	db.installing.Lock()
	defer db.installing.Unlock()
	if f := db.failure.Load(); f != nil {
		return f.err
	}
	if db.manifest.ranged {
		return nil
	}
	db.manifest.ranged = true
	err := db.renewManifestLocked()
	if err != nil {
		db.manifest.ranged = false
		return db.failForNow("create a manifest", err)
	}
	return nil
}

// settledLocked returns the range tombstones that are in force for good, when all up to flushed is
// in tables: no snapshot is older, and no loss of power can take them back. They are those of the
// last call if nothing has changed. The caller holds mu.
func (db *DB) settledLocked(flushed sstable.Seq) compaction.RangeTombstones {
	if len(db.snapshots) > 0 {
		flushed = min(flushed, db.snapshots[0].seq)
	}
	if v := db.state.Load().version; db.settled.version != v || db.settled.upTo != flushed {
		db.settled = settled{v, flushed, db.ranges.within(0, flushed)}
	}
	return db.settled.ranges
}

// settled is an answer of settledLocked. It holds as long as no edit has ended any of the ranges.
type settled struct {
	version *version
	upTo    sstable.Seq
	ranges  compaction.RangeTombstones
}

// deletedBytes estimates how much of the tables range tombstones newer than after delete.
func (s *readState) deletedBytes(after sstable.Seq) uint64 {
	return s.version.levels.DeletedBytes(&compaction.Limits{
		Deleted: s.ranges.within(after, math.MaxUint64), Between: s.version.between,
	})
}

// between is for compaction.Limits. Of a cold table it counts all or nothing: its index may not be
// in memory, and to rewrite what is left of it would fetch that.
func (v *version) between(level, i int, lower, upper []byte) uint64 {
	t := v.tables[level][i]
	if t.cold == nil {
		return t.reader.Between(lower, upper)
	}
	if bytes.Compare(lower, t.meta.Smallest.User) <= 0 &&
		(upper == nil || bytes.Compare(t.meta.Largest.User, upper) < 0) {
		return t.meta.Bytes
	}
	return 0
}

// flushed returns up to where all is in the tables of the state.
func (s *readState) flushed() sstable.Seq {
	if n := len(s.frozen); n > 0 {
		return s.frozen[n-1].base
	}
	return s.mem.base
}

// endRanges adds to an edit the range tombstones that it ends: those under which the next version
// has nothing left. There can be some only where it takes a table away, all of which are in tables,
// or brings a tombstone.
func (db *DB) endRanges(e *edit, next *version, tables map[uint64]*table) {
	s := db.state.Load()
	if len(s.ranges) == 0 {
		return
	}
	var lo, hi []byte // the keys of what it takes away
	for i, r := range e.removed {
		m := tables[r.num].meta
		if i == 0 || bytes.Compare(m.Smallest.User, lo) < 0 {
			lo = m.Smallest.User
		}
		if i == 0 || bytes.Compare(m.Largest.User, hi) > 0 {
			hi = m.Largest.User
		}
	}
	var perhaps compaction.RangeTombstones
	for _, t := range s.ranges.within(0, max(db.lastSeq, e.lastSeq)) {
		if t.Seq > db.lastSeq || before(lo, t.Upper) && bytes.Compare(t.Lower, hi) <= 0 {
			perhaps = append(perhaps, t)
		}
	}
	e.ended = next.levels.Ended(perhaps)
	e.deleted = e.deleted.Without(e.ended)
}
