package lsm

import (
	"io"
	"math"
	"sync/atomic"

	"kvd/lsm/internal/memindex"
	"kvd/sstable"
)

// shadowEstimator estimates the disk space that compacting a set of new entries would reclaim. A
// new entry shadows the older version of its key, so the result is the size of those versions in
// SSTables, minus the size of the new entries. The picker uses it to find garbage.
//
// Entries that are as large as the versions they replace count as 0. The shape of the tree already
// bounds the space of such versions, and compacting for their sake would only add writes. Tiny
// entries, however, can shadow a tree that is many times their size.
//
// Looking up every key would be too slow, so the estimator takes a sample. It makes two estimates
// from that, and the larger one counts:
//
//   - The assumed estimate gives each older version the average size of an entry in its SSTable.
//     That is too low if only the large values are deleted.
//   - The measured estimate uses the actual sizes of the older versions. That is too low if large
//     values are rare, and the sample misses them.
//
// If the versions that were read are much smaller than the average, the sizes are skewed, and the
// assumed estimate is scaled down to them. The missing bytes are then in rare large values, which
// no sample finds reliably, so from then on each tombstone is looked up in the indexes. An index
// reveals a large value without a read, because such a value makes its block large; see
// sstable.Reader.StoredBytes.
//
// The estimator avoids I/O where it can. It takes table.hasFilter as the sign that the filter and
// the index of an SSTable are in memory. Where that is false, only a read shows the size of a
// version, or that the SSTable has the key at all.
type shadowEstimator struct {
	older      *version // the SSTables to search; nil disables the estimate
	from       int      // the first level with older versions
	withValues bool     // separated values count too; compacting the tree does not free them
	isFlush    bool     // writers may be waiting, so the tails of remote SSTables are not read

	separated *separatedCount // see value_close.go; nil unless the caller needs it

	puts, deletes shadowSample // separate, so that many puts cannot hide a few deletes
}

// shadowSample is the sample of either the puts or the tombstones. It includes each of the first
// shadowSamples entries and then a decreasing share: about 900 of a million entries. Each sampled
// entry also represents the skipped ones that follow it.
type shadowSample struct {
	seen   uint64 // entries accounted for, including toSkip
	toSkip uint64 // entries to skip before the next sample

	assumed, measured float64 // the two estimates so far; assumed includes replaced
	variance          float64 // of measured

	// An index in memory reveals the size of a large version. Other sizes cost a read, so only one
	// SSTable is read per shadowReadInterval samples, unless versions are larger than expected.
	untilRead int     // samples before the next read
	surplus   float64 // bytes by which recent versions were larger than expected

	readBytes, readAverage float64 // sums for the versions that were read: measured and assumed
	replaced               float64 // size of the new entries that assumed covers

	// These fields apply only to tombstones.
	isSkewed   bool    // a version was at least minSkewBytes smaller than expected
	largeBytes float64 // the large versions of all keys since then
	// The entry counts, by number, of the older SSTables whose indexes do not reveal large values.
	opaqueEntries map[uint64]uint64
}

const (
	shadowSamples      = 100
	shadowReadInterval = 32
	shadowTolerance    = 1.5 // a version is unexpected if it is this many times the average
	maxShadowSurplus   = 8   // in versions, so that one huge value causes only a few reads
	minSkewBytes       = 64  // compacting this much takes about as long as a lookup in the indexes
)

// add accounts for one new entry. value is the length of its value.
func (b *shadowEstimator) add(k sstable.Key, value int) {
	if b.separated != nil {
		b.separated.add(k)
	}

	s := &b.puts
	if k.Kind() == sstable.KindDelete {
		s = &b.deletes
	}
	if s.isSkewed {
		old, _ := b.measure(k.User, false) // from the indexes only, without I/O
		s.largeBytes += old
	}
	if s.toSkip > 0 {
		s.toSkip--
	} else if b.older != nil {
		b.sample(s, k, value)
	}
}

// sample adds an entry to s, weighted by the number of entries that it represents. value is the
// length of its value.
func (b *shadowEstimator) sample(s *shadowSample, k sstable.Key, value int) {
	represented := 1 + s.seen/shadowSamples
	s.seen += represented
	s.toSkip = represented - 1

	t := b.older.newestCandidate(k.User, b.from)
	// Without a filter, the key of a put may well be new.
	if t == nil || (k.Kind().IsPut() && t.db.opts.FilterBitsPerKey < 0) {
		return
	}

	// Update the assumed estimate. A tombstone is assumed to have an older version, but a put only
	// if a filter has confirmed that. stored/raw is the compression ratio of t.
	raw := float64(max(t.meta.RawBytes, 1))
	stored := float64(t.meta.Bytes)
	if b.withValues {
		raw += float64(t.meta.ReferencedBytes)
		stored += float64(t.meta.ReferencedBytes)
	}
	weight := float64(represented)
	own := float64(len(k.User) + value)
	average := 0.0
	if t.hasFilter() || !k.Kind().IsPut() {
		average = stored / float64(t.meta.Entries)
		s.assumed += weight * average
		if k.Kind().IsPut() { // a tombstone is dropped with the version that it deletes
			s.replaced += weight * own * stored / raw
		}
	}

	// Measure the older version, and compare what was read with the assumption. Each SSTable that
	// is searched postpones the next read by shadowReadInterval samples.
	s.untilRead--
	mayRead := s.surplus > 0 || s.untilRead <= 0
	old, searched := b.measure(k.User, mayRead)
	if mayRead {
		s.untilRead = searched * shadowReadInterval
	}
	if mayRead && old > 0 {
		s.readBytes += old
		s.readAverage += average
		s.isSkewed = s.isSkewed ||
			(!k.Kind().IsPut() && average >= shadowTolerance*old+minSkewBytes)
		// The assumption predicts much garbage, but the reads contradict it. A few reads must not
		// overrule it, so read eight times as often.
		if s.assumed > 2*s.replaced && s.correction() < 1 {
			s.untilRead /= 8
		}
	}

	// An index reveals large values only if it is in memory and they are not separated.
	if s.isSkewed && (!t.hasFilter() || (b.withValues && t.meta.ReferencedBytes > 0)) {
		if s.opaqueEntries == nil {
			s.opaqueEntries = make(map[uint64]uint64)
		}
		s.opaqueEntries[t.meta.Num] = t.meta.Entries
	}

	// Update the measured estimate. While there is a surplus, every sample may read.
	expected := shadowTolerance * max(average, own)
	s.surplus = min(max(s.surplus+old-expected, 0), maxShadowSurplus*expected)
	s.measured += weight * (old - own)
	s.variance += weight * (weight - 1) * (old - own) * (old - own)
}

// measure returns the size of the newest older version of user, or 0 if it is unknown, and the
// number of SSTables searched. It performs I/O only if mayRead is set, and only on local files.
func (b *shadowEstimator) measure(user []byte, mayRead bool) (size float64, searched int) {
	hash := sstable.Hash(user)
	for level := b.from; level < ValueLevel; level++ {
		tables := b.older.tables[level]
		if level > 0 {
			tables = tables[findTable(tables, user):]
			tables = tables[:min(len(tables), 1)]
		}

		for _, t := range tables {
			if !t.covers(user) || !t.mayContain(hash) {
				continue
			}
			searched++
			stored, separated := t.storedBytes(user, mayRead && (t.remote == nil || !b.isFlush))
			if b.withValues {
				stored += separated
			}
			if stored > 0 || !mayRead {
				return float64(stored), searched
			}
		}
	}

	return 0, searched
}

// storedBytes is sstable.Reader.StoredBytes within the limits of shadowEstimator.measure. It does
// not count as a use of t for tiering.
func (t *table) storedBytes(user []byte, mayRead bool) (stored, separated int) {
	if t.inBackup() || (!mayRead && !t.hasFilter()) {
		return 0, 0
	}
	r, err := t.openReader()
	if err != nil {
		return 0, 0 // a lookup or the scrubber reports it
	}
	var data io.ReaderAt
	if mayRead && t.remote == nil {
		data = t.file
	}
	return r.StoredBytes(user, 2*t.db.opts.BlockBytes, data)
}

// bytes returns the estimate. It is positive if tombstones were sampled, because to the picker 0
// means that they were not.
func (b *shadowEstimator) bytes() uint64 {
	return max(b.puts.bytes()+b.deletes.bytes(), min(b.deletes.seen, 1))
}

// correction returns the factor by which the reads lower the assumed sizes.
func (s *shadowSample) correction() float64 {
	if s.readAverage == 0 {
		return 1
	}
	return min(shadowTolerance*s.readBytes/s.readAverage, 1)
}

// deletesEverything reports whether there is a tombstone for each entry of the older SSTables. That
// is the only evidence of rare large values if they are separated, or an index is not in memory.
func (s *shadowSample) deletesEverything() bool {
	entries := uint64(0)
	for _, n := range s.opaqueEntries {
		entries += n
	}
	return entries > 0 && s.seen-s.toSkip >= entries
}

// bytes returns the larger of the two estimates:
//
//   - The assumed sizes are scaled down to the versions that were read. The large versions that the
//     indexes have revealed are added back, up to the original total, and the new entries are
//     subtracted. If everything is deleted, the average size is right, and nothing is scaled.
//   - The measurement is reduced by two standard errors, so that a large value that was sampled by
//     chance causes no compaction. It is at least the size of the revealed large versions, which
//     were not sampled but counted.
func (s *shadowSample) bytes() uint64 {
	corrected := min(s.assumed*s.correction()+s.largeBytes, s.assumed)
	if s.deletesEverything() {
		corrected = s.assumed
	}
	measured := max(s.measured-2*math.Sqrt(s.variance), s.largeBytes)
	return uint64(max(corrected-s.replaced, measured))
}

// shadowedBytes estimates the space that the entries in the first used bytes of the arena would
// reclaim. Those entries must be visible. Only the oldest version of each key counts, because the
// others shadow that one. Each call continues where the previous one stopped.
func (m *memtable) shadowedBytes(older *version, used int64) uint64 {
	m.shadow.older = older
	m.shadow.withValues = true
	for ; m.shadowOffset < uint32(used/8); m.shadowOffset = m.arena.NextNode(m.shadowOffset) {
		if atomic.LoadUint64(&m.arena.Words[m.shadowOffset+memindex.OlderWord]) == 0 {
			m.shadow.add(m.arena.Key(m.shadowOffset), len(m.arena.Value(m.shadowOffset)))
		}
	}
	m.shadow.older = nil
	return m.shadow.bytes()
}
