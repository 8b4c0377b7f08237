package lsm

import (
	"sync/atomic"

	"kvd/lsm/internal/memindex"
	"kvd/sstable"
)

// shadowEstimator estimates the disk space that compacting a set of new entries would reclaim: the
// size of the older versions that they shadow in SSTables, minus their own size.
//
// Entries that are as large as the versions they replace count as 0. The shape of the tree already
// bounds the space of such versions, and compacting for their sake would only add writes. Tiny
// entries, however, can shadow a tree that is many times their size.
//
// The estimator examines each of the first shadowSamples entries and then a decreasing sample, in
// which each entry stands for those skipped: about 900 of a million, for one filter lookup each.
type shadowEstimator struct {
	older       *version // the SSTables to search; nil disables the estimate
	from        int      // the first level with older versions
	seen        uint64   // entries accounted for, including toSkip
	toSkip      uint64   // entries to skip before the next sample
	reclaimable int64    // the estimate so far; may be negative
	withValues  bool     // separated values count too; compacting the tree does not free them
}

const shadowSamples = 100

func (b *shadowEstimator) add(k sstable.Key, value int) {
	if b.toSkip > 0 {
		b.toSkip--
		return
	}
	if b.older == nil {
		return
	}
	stands := 1 + b.seen/shadowSamples
	b.seen, b.toSkip = b.seen+stands, stands-1
	t := b.older.newestCandidate(k.User, b.from)
	// Without a filter, the key may well be new.
	if t == nil || k.Kind().IsPut() && !t.hasFilter() {
		return
	}
	raw, stored := float64(max(t.meta.RawBytes, 1)), float64(t.meta.Bytes)
	if b.withValues {
		raw += float64(t.meta.ReferencedBytes)
		stored += float64(t.meta.ReferencedBytes)
	}
	less := raw/float64(t.meta.Entries) - float64(len(k.User)+value)
	b.reclaimable += int64(float64(stands) * less * stored / raw)
}

func (b *shadowEstimator) bytes() uint64 { return uint64(max(b.reclaimable, 0)) }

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
