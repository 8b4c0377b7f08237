package lsm

import "bytes"

// EstimateKeys estimates the number of keys that start with prefix. It uses SSTable metadata and a
// bounded sample of each memtable, so it reads nothing from disk. It returns 0 after Close.
//
// The estimate converges as compaction merges the data. Until then, a key counts once for each
// SSTable or memtable that has a version of it, every tombstone is assumed to delete one key, and
// range deletions are ignored. An SSTable whose key range overlaps the prefix counts in full.
func (db *DB) EstimateKeys(prefix []byte) uint64 {
	if db.beginCall() != nil {
		return 0
	}
	defer db.endCall()
	s := db.acquireState()
	defer db.releaseState(s)
	n := s.mem.index.EstimateKeys(prefix)
	for _, m := range s.frozen {
		n += m.index.EstimateKeys(prefix)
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
