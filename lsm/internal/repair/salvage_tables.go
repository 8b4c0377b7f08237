package repair

import (
	"bytes"
	"cmp"
	"container/heap"
	"errors"
	"math"
	"slices"

	"kvd/compaction"
	"kvd/sstable"
)

// This file is the second phase of a salvage (see salvage.go). It merges the readable entries of
// the SSTables in s.catalog, and writes the live ones to the new database. An unreadable region
// becomes a [Loss] with a key range. An older version of a key in that range may then take the
// place of a lost one, so the merge counts such keys in Loss.MayBeOld.

// writeTables writes the newest version of every key in the SSTables, unless it is a tombstone.
//
// It groups the SSTables into as few non-overlapping runs as possible and merges the runs. Memory
// use is one open SSTable, with one block, per run.
func (s *salvage) writeTables() error {
	m := &salvageMerge{s: s}
	m.values = salvageValues{s: s, lastLoss: make(map[*salvageTable]int),
		losses: make(map[*salvageTable]int)}
	if s.catalog.isComplete {
		m.deleted = s.catalog.state.Ranges.Within(0, math.MaxUint64)
	}

	for _, tables := range runsOf(s.catalog.tables) {
		r := &salvageRun{merge: m, tables: tables}
		ok, err := r.next()
		if err != nil {
			m.close()
			return err
		}
		if ok {
			m.runs = append(m.runs, r)
		}
	}

	heap.Init(m)
	err := m.run()
	m.close()
	if err == nil {
		err = m.values.resolve()
	}
	if err == nil {
		err = s.flush()
	}
	s.reportLosses(m)
	return err
}

// runsOf groups SSTables, sorted by their first key, into runs. An SSTable with unknown bounds
// forms its own run.
func runsOf(tables []*salvageTable) (runs [][]*salvageTable) {
next:
	for _, t := range tables {
		for i, run := range runs {
			last := run[len(run)-1]
			if t.from != nil && last.to != nil && bytes.Compare(last.to, t.from) < 0 {
				runs[i] = append(run, t)
				continue next
			}
		}
		runs = append(runs, []*salvageTable{t})
	}
	return runs
}

// salvageRun walks the tables of one run, one after the other.
type salvageRun struct {
	merge  *salvageMerge
	tables []*salvageTable // the first one is open
	file   *source
	reader *sstable.Salvager
}

// next moves to the next entry, and returns false at the end of the run.
func (r *salvageRun) next() (bool, error) {
	for len(r.tables) > 0 {
		t := r.tables[0]
		if r.reader == nil {
			if err := r.open(t); err != nil {
				return false, err
			}
		}

		if r.reader != nil {
			if r.reader.Next() {
				return true, nil
			}
			t.found = r.reader.Found()
			r.merge.s.endTable(t, r.reader, r.file)
			err := r.reader.Err()
			r.close()
			if err != nil {
				return false, err
			}
		}
		r.merge.endLosses(t)
		r.tables = r.tables[1:]
	}

	return false, nil
}

// open opens t. If nothing of it can be read, open records a loss and leaves r.reader nil.
func (r *salvageRun) open(t *salvageTable) (err error) {
	reason := t.unreadableReason
	switch {
	case reason != "":
		// The catalog has already found the file to be unreadable.
	case t.meta != nil && t.meta.IsRemote():
		r.file, reason, err = r.merge.s.openObject(t)
	default:
		r.file, reason, err = openSource(r.merge.s.fs, t.name)
	}

	if err == nil && reason == "" {
		onLoss := func(l sstable.Lost) { r.merge.recordLoss(t, l) }
		r.reader, err = sstable.NewSalvager(r.file, r.file.size, t.id, t.meta, onLoss)
		if e, ok := errors.AsType[*sstable.CorruptError](err); ok {
			reason = e.Reason
			err = nil
		}
		if reason != "" || err != nil {
			r.close()
		}
	}

	if err == nil && reason != "" {
		r.merge.recordLoss(t, sstable.Lost{Offset: -1, From: t.from, To: t.to, Reason: reason})
	}
	return err
}

func (r *salvageRun) close() {
	if r.file != nil {
		r.file.Close()
	}
	r.file = nil
	r.reader = nil
}

// endTable adds the results for a completely read SSTable to the report.
func (s *salvage) endTable(t *salvageTable, r *sstable.Salvager, f *source) {
	if t.found > 0 {
		s.report.Tables++
		s.report.Entries += t.found
	}
	s.noteHarmless(t, r, f)
}

// noteHarmless reports the corruption in t that is not itself a loss.
func (s *salvage) noteHarmless(t *salvageTable, r *sstable.Salvager, f *source) {
	for _, e := range r.Harmless() {
		s.note(t.name, e.Offset, e.Reason)
	}
	if f.badOffset >= 0 {
		s.note(t.name, f.badOffset, "disk read error at this offset")
	}
}

// lossesPerTable bounds the losses listed for one SSTable. The last is widened to cover any others.
const lossesPerTable = 1000

// tableLoss is a Loss whose MayBeOld the merge is still counting.
type tableLoss struct {
	Loss
	table *salvageTable
	upTo  sstable.Seq // upper bound of the lost sequence numbers
}

// salvageMerge is a heap of the runs that have entries left. Among equal keys, the highest sequence
// number comes first. Ties, which occur because compactions zero sequence numbers in the bottom
// level, go to the SSTable with the higher number.
type salvageMerge struct {
	s      *salvage
	runs   []*salvageRun
	all    []*tableLoss // every loss so far
	active []*tableLoss // losses whose ranges the merge has not passed yet
	user   []byte       // the user key of the previous entry
	values salvageValues

	deleted compaction.RangeTombstones // consumed as the merge advances
}

func (m *salvageMerge) Len() int      { return len(m.runs) }
func (m *salvageMerge) Swap(i, j int) { m.runs[i], m.runs[j] = m.runs[j], m.runs[i] }
func (m *salvageMerge) Push(x any)    { m.runs = append(m.runs, x.(*salvageRun)) }
func (m *salvageMerge) Pop() any {
	last := m.runs[len(m.runs)-1]
	m.runs = m.runs[:len(m.runs)-1]
	return last
}

func (m *salvageMerge) Less(i, j int) bool {
	a, b := m.runs[i], m.runs[j]
	ka := a.reader.Key()
	kb := b.reader.Key()
	return cmp.Or(bytes.Compare(ka.User, kb.User), cmp.Compare(kb.Seq(), ka.Seq()),
		cmp.Compare(b.tables[0].id.Num, a.tables[0].id.Num)) < 0
}

// run consumes all entries in order, and writes the live ones.
func (m *salvageMerge) run() error {
	started := false
	for n := 0; len(m.runs) > 0; n++ {
		if n%1024 == 0 && m.s.ctx.Err() != nil {
			return m.s.ctx.Err()
		}

		r := m.runs[0]
		k := r.reader.Key()

		// The replay of the WAL skips the writes up to flushedSeq.
		if r.tables[0].provesFlush() {
			m.s.flushedSeq = max(m.s.flushedSeq, k.Seq())
		}

		// The first entry of a key is its newest version, and decides whether the key exists.
		if !started || !bytes.Equal(k.User, m.user) {
			m.user = append(m.user[:0], k.User...)
			started = true

			// m.deleted.Over is the sequence number of the range tombstone over the key, or 0.
			if k.Kind().IsPut() && k.Seq() >= m.deleted.Over(k.User) {
				m.countIfStale(k, r.tables[0])
				if err := m.put(k, r); err != nil {
					return err
				}
			}
		}

		ok, err := r.next()
		if err != nil {
			return err
		}

		if ok {
			heap.Fix(m, 0)
		} else {
			heap.Pop(m)
		}
	}

	return nil
}

// put writes the current entry of r, whose key is k. If its value is in a value file, the write is
// deferred; see salvageValues.
func (m *salvageMerge) put(k sstable.Key, r *salvageRun) error {
	if k.Kind() == sstable.KindReference {
		return m.values.add(k, r.tables[0])
	}
	return m.s.put(k.Kind(), k.User, r.reader.Value())
}

func (m *salvageMerge) close() {
	for _, r := range m.runs {
		r.close()
	}
}

// recordLoss records an unreadable region of t. It is called before any entry after the region is
// written, so countIfStale sees the loss in time.
func (m *salvageMerge) recordLoss(t *salvageTable, l sstable.Lost) {
	t.losses++
	if t.losses > lossesPerTable { // widen the last loss of t instead
		last := m.all[len(m.all)-1]
		for i := len(m.all) - 1; last.table != t; i-- {
			last = m.all[i]
		}
		last.To = l.To
		last.Reason = "too many lost ranges to list separately; cause of the last: " + l.Reason
		if !slices.Contains(m.active, last) {
			m.active = append(m.active, last)
		}
		return
	}

	loss := &tableLoss{table: t, upTo: sstable.SeqMax}
	loss.Loss = Loss{File: t.name, Offset: l.Offset, Reason: l.Reason, From: l.From, To: l.To}
	if t.meta != nil {
		loss.FirstSeq = t.meta.MinSeq
		loss.LastSeq = t.meta.MaxSeq
		loss.upTo = t.meta.MaxSeq
	}
	m.all = append(m.all, loss)
	m.active = append(m.active, loss)
}

// endLosses counts the lost entries of t. If t has exactly one loss, it also sets that loss's
// Entries.
func (m *salvageMerge) endLosses(t *salvageTable) {
	if t.meta == nil || t.losses == 0 || t.meta.Entries <= t.found {
		return
	}
	m.s.report.LostEntries += t.meta.Entries - t.found
	for i := len(m.all) - 1; i >= 0 && t.losses == 1; i-- {
		if m.all[i].table == t {
			m.all[i].Entries = t.meta.Entries - t.found
			return
		}
	}
}

// countIfStale increments MayBeOld of each loss that may have contained a newer version of k, which
// is in t.
func (m *salvageMerge) countIfStale(k sstable.Key, t *salvageTable) {
	kept := m.active[:0]
	for _, l := range m.active {
		if l.To != nil && bytes.Compare(l.To, k.User) < 0 {
			continue // the merge has passed this range
		}
		kept = append(kept, l)

		// A version in a higher level is newer than any in a deeper one.
		isAboveLoss := m.s.catalog.isComplete && t.level < l.table.level
		if bytes.Compare(l.From, k.User) <= 0 && k.Seq() < l.upTo && !isAboveLoss {
			l.MayBeOld++
		}
	}
	clear(m.active[len(kept):])
	m.active = kept
}

// reportLosses moves the losses to the report.
func (s *salvage) reportLosses(m *salvageMerge) {
	for _, l := range m.all {
		s.report.Losses = append(s.report.Losses, l.Loss)
	}
}
