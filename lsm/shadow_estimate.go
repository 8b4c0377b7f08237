package lsm

import (
	"sync/atomic"

	"kvd/lsm/internal/memindex"
	"kvd/sstable"
)

// shadowEstimator estimates what entries bury: by how many bytes older versions of their keys,
// which are in tables, are larger. A merge gives these bytes back.
//
// Entries that are together as large as what they replace bury nothing here. How much room such
// versions take follows from the shape of the tree, and to merge for their sake would only rewrite
// more. But entries that are next to nothing may bury a tree that is many times their size.
//
// It looks at each of the first shadowSamples entries and then at ever fewer, which stand for those
// that it passes over: at 900 of a million, at the price of a filter each.
type shadowEstimator struct {
	older       *version // nil: nothing is looked for
	from        int      // the first level with older versions
	seen        uint64   // entries
	toSkip      uint64   // of these, those yet to be passed over
	reclaimable int64    // bytes that they have less than what they replace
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
	if t == nil || k.Kind() == sstable.KindPut && !t.hasFilter() { // it may well be new
		return
	}
	raw := float64(max(t.meta.RawBytes, 1))
	less := raw/float64(t.meta.Entries) - float64(len(k.User)+value)
	b.reclaimable += int64(float64(stands) * less * float64(t.meta.Bytes) / raw)
}

func (b *shadowEstimator) bytes() uint64 { return uint64(max(b.reclaimable, 0)) }

// shadowedBytes estimates what the entries in the first bytes of the memtable, all of which are
// visible, bury: of each key the first, as the others only replace that. It goes on from where it
// was the last time.
func (m *memtable) shadowedBytes(older *version, used int64) uint64 {
	m.shadow.older = older
	for ; m.shadowOffset < uint32(used/8); m.shadowOffset = m.arena.NextNode(m.shadowOffset) {
		if atomic.LoadUint64(&m.arena.Words[m.shadowOffset+memindex.OlderWord]) == 0 {
			m.shadow.add(m.arena.Key(m.shadowOffset), len(m.arena.Value(m.shadowOffset)))
		}
	}
	m.shadow.older = nil
	return m.shadow.bytes()
}
