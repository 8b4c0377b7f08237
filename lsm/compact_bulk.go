package lsm

import (
	"slices"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/disk"
	"kvd/lsm/internal/memindex"
	"kvd/sstable"
)

// bulkDetector recognizes bulk writes: periods in which requests look up fewer blocks than flushes
// write. Level 0 may then grow larger, because the compactions that this saves outweigh the
// slowdown of the few reads. DB.mu guards its fields.
type bulkDetector struct {
	db *DB

	flushedAt time.Time // end of the last flush of a large memtable
	lookups   int64     // block lookups until then
	allowance int64     // further lookups that end the bulk writes; 0 if there are no bulk writes

	lastSeq    sstable.Seq // of the last memtable that was flushed during bulk writes
	valueBytes uint64      // size of the value files after that flush

	inserted map[uint64]uint64 // for SSTables of level 0, by number: the bytes that have new keys
}

// flushedLocked decides after the flush of a large memtable whether bulk writes are in progress. m
// describes the new SSTable, and insertShare is the result of estimateInsertShare for the memtable.
// A tiered database never has bulk writes, because the larger compactions would download remote
// SSTables more often.
func (b *bulkDetector) flushedLocked(m *sstable.Meta, insertShare float64) {
	inserted := make(map[uint64]uint64)
	for _, t := range b.db.state.Load().version.levels[0] {
		inserted[t.Num] = b.inserted[t.Num]
	}
	inserted[m.Num] = uint64(insertShare * float64(m.Bytes))
	b.inserted = inserted

	// blocks approximates the number of data blocks of full size that the flush has written.
	blocks := int64(min(m.Entries, m.RawBytes/uint64(b.db.opts.BlockBytes)))
	lookups := b.db.cache.Lookups()
	// Bulk writes begin below half of the number of lookups that ends them. This hysteresis keeps
	// the target sizes of the levels from switching back and forth.
	isBulk := b.isActiveLocked() || lookups-b.lookups < blocks/2
	b.flushedAt = time.Now()
	b.lookups = lookups
	b.endLocked()
	if isBulk && b.db.opts.Tier.Store == nil {
		b.allowance = blocks
		b.lastSeq = m.MaxSeq
		b.valueBytes = uint64(b.db.state.Load().version.totals[ValueLevel].bytes)
	}
}

// estimateInsertShare returns the fraction of the bytes of a sorted memtable whose keys are in none
// of the older SSTables. It consults only their filters, so it tends to underestimate.
func estimateInsertShare(r *memindex.Run, older *version) float64 {
	const samples = 64
	inserted := 0
	total := 0
	for i := 0; i < len(r.Items); i += len(r.Items)/samples + 1 {
		node := r.Items[i].Node
		k := r.Arena.Key(node)
		bytes := len(k.User) + len(r.Arena.Value(node))
		total += bytes
		if k.Kind().IsPut() && older.newestWhere(k.User, 0, (*table).checkFilter) == nil {
			inserted += bytes
		}
	}
	return float64(inserted) / float64(max(total, 1))
}

// insertedBytes estimates the bytes with new keys in the given SSTables of level 0.
func (b *bulkDetector) insertedBytes(tables []*sstable.Meta) (inserted, total uint64) {
	for _, m := range tables {
		inserted += b.inserted[m.Num]
		total += m.Bytes
	}
	return inserted, total
}

// endLocked ends the period of bulk writes, if there is one.
func (b *bulkDetector) endLocked() { b.allowance = 0 }

func (b *bulkDetector) isActiveLocked() bool {
	return b.allowance > 0 && b.db.cache.Lookups()-b.lookups < b.allowance
}

// pollLocked wakes the compactor if reads have begun, because the next flush may be far away.
func (b *bulkDetector) pollLocked() {
	if b.allowance > 0 && !b.isActiveLocked() {
		b.endLocked()
		b.db.work.Broadcast()
	}
}

// shapeLocked returns the configuration by which compactions are picked.
func (b *bulkDetector) shapeLocked(space *disk.State) compaction.Config {
	return b.shape(space, b.isActiveLocked())
}

// shape returns the target sizes of the levels, with or without bulk writes. See compaction.Config
// for the fields that let level 0 grow.
func (b *bulkDetector) shape(space *disk.State, isBulk bool) compaction.Config {
	c := space.Compaction
	if isBulk {
		c.InsertedBytes, _ = b.insertedBytes(b.db.state.Load().version.levels[0])
		c.BulkBytes = uint64(space.Bulk)
		c.ValueBytes = b.valueBytes
	}
	return c
}

// pressureLocked returns the compaction pressure, by which writes are throttled; see pacer. When
// reads end a period of bulk writes, level 0 is suddenly too large. That is not an overload, so
// until the SSTables of that period have been compacted, the normal limits apply only to newer
// ones.
func (b *bulkDetector) pressureLocked(v *version, running []compaction.Progress) float64 {
	l := &v.levels
	sizes := v.sizes()
	space := b.db.disk.State()
	isStoreUnavailable := b.db.tiering.isUnavailableLocked()
	normal := l.Pressure(sizes, b.shape(space, false), running, isStoreUnavailable)

	// Level 0 is ordered newest first, so the SSTables of the bulk writes are at its end.
	firstBulk := slices.IndexFunc(l[0], func(m *sstable.Meta) bool { return m.MaxSeq <= b.lastSeq })
	if firstBulk < 0 {
		return normal
	}

	// Apply the bulk limits to the whole tree, and the normal limits to the tree without the
	// SSTables of the bulk writes.
	bulk := l.Pressure(sizes, b.shape(space, true), running, isStoreUnavailable)
	rest := *l
	rest[0] = l[0][:firstBulk]
	for _, m := range l[0][firstBulk:] {
		sizes[0] -= m.Bytes
	}
	withoutBulk := rest.Pressure(sizes, b.shape(space, false), nil, isStoreUnavailable)
	return min(normal, max(bulk, withoutBulk))
}

// areProcessorsFreeLocked reports whether job may use all processors, because neither reads nor
// writes need them. If a job took all of them beside a fast writer, it would slow down flushes
// until writes stall.
func (b *bulkDetector) areProcessorsFreeLocked(job *compaction.Job) bool {
	hasWriterPaused := len(b.db.frozen) == 0 && time.Since(b.flushedAt) > time.Second
	return b.isActiveLocked() && (job.Idle || hasWriterPaused)
}

// isRemainderLocked reports whether job would rewrite the bottom level for the last few SSTables of
// a load. That frees no space, and it is cheaper to compact them into the level above.
func (b *bulkDetector) isRemainderLocked(job *compaction.Job) bool {
	const breakEven = 4 // size of the job relative to its SSTables from level 0
	inserted, total := b.insertedBytes(job.Inputs[0])
	return job.Level == 0 && 2*inserted > total && job.InputBytes() > breakEven*total
}

// pickIdleLocked returns a job for a period without writes. If bulk writes have left no worthwhile
// job, it ends their period and picks again with the normal target sizes. The timer that calls
// pollLocked (idle.go) stops in an idle database, so nothing would otherwise notice when reads
// begin.
func (cp *compactor) pickIdleLocked(l *compaction.Levels, o *compaction.Limits) (
	compaction.Job, bool,
) {
	o.Credit.IsIdle = true
	job, ok := cp.picker.Pick(l, o)
	if (ok && !cp.db.bulk.isRemainderLocked(&job)) || cp.db.bulk.allowance == 0 {
		return job, ok
	}
	cp.db.bulk.endLocked()
	cp.picker.Configure(cp.db.bulk.shape(cp.db.disk.State(), false))
	return cp.picker.Pick(l, o)
}
