package lsm

import (
	"bytes"
	"sync/atomic"

	"kvd/sstable"
)

// EstimateKeys estimates the number of keys that start with prefix. It uses SSTable metadata and a
// bounded sample of each memtable, so it reads nothing from disk. It returns 0 after Close.
//
// The estimate converges as compaction merges the data. Until then, a key counts once for each
// SSTable or memtable that has a version of it, every tombstone is assumed to delete one key, and
// range deletions are ignored. An SSTable whose key range overlaps the prefix counts in full.
func (db *DB) EstimateKeys(prefix []byte) uint64 {
	if db.hold() != nil {
		return 0
	}
	defer db.drop()
	s := db.acquireState()
	defer db.releaseState(s)
	n := s.mem.index.estimateKeys(prefix)
	for _, m := range s.frozen {
		n += m.index.estimateKeys(prefix)
	}
	for _, tables := range s.version.levels {
		for _, t := range tables {
			first := t.Smallest.User
			if bytes.Compare(first[:min(len(first), len(prefix))], prefix) <= 0 &&
				bytes.Compare(t.Largest.User, prefix) >= 0 {
				n += int64(t.Entries) - int64(t.Shadowed) - 2*int64(t.Tombstones)
			}
		}
	}
	return uint64(max(n, 0))
}

// A memtable is sampled until either limit is reached. The sampling error is about 2%.
const (
	maxSampledKeys  = 4096
	maxSampledSlots = 1 << 21
)

// estimateKeys estimates by how much a memtable changes the number of keys with a prefix. Slots are
// assigned by hash, so the first slots are a random sample of the keys.
func (x *pointIndex) estimateKeys(prefix []byte) int64 {
	var change, keys, slots int64
	for ; slots < min(int64(len(x.slots)), maxSampledSlots) && keys < maxSampledKeys; slots++ {
		node := uint32(atomic.LoadUint64(&x.slots[slots]))
		if node == 0 {
			continue
		}
		keys++
		switch key := x.arena.key(node); {
		case !bytes.HasPrefix(key.User, prefix):
		case key.Kind() != sstable.KindDelete:
			change++
		case atomic.LoadUint64(&x.arena.words[node+olderWord]) == 0:
			change-- // the deleted key is in an older memtable or in an SSTable
		}
	}
	return change * int64(len(x.slots)) / max(slots, 1)
}
