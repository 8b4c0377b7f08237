package replica

import "kvd/replication/ring"

// KeyCount describes the keys of a partition whose tombstones this node collects.
type KeyCount struct {
	Part             ring.Partition
	Live, Tombstones int
	Sloppy           int // tombstones of keys that a fallback replica can hold
}

// TombstoneCount is the Operation that counts the entries of the tombstone index. It omits the
// partitions whose index or Merkle tree is being built.
type TombstoneCount struct {
	index  *tombstoneIndex
	work   *Work
	Counts []KeyCount
}

// NewTombstoneCount returns the Work that runs a TombstoneCount.
func (r *Replica) NewTombstoneCount(purpose Purpose) *Work {
	c := &TombstoneCount{index: &r.tombstones}
	c.work = NewUnsyncedWork(c, purpose)
	return c.work
}

// Run implements Operation.
func (c *TombstoneCount) Run(Store) error {
	ti := c.index
	var all, sloppy [ring.Partitions]int
	_, err := ti.scan(c.work, func(part ring.Partition, key, _ []byte) bool {
		all[part]++
		if !ti.objects.isPaxos(key) {
			sloppy[part]++
		}
		return true
	})
	if err != nil {
		return err
	}
	for part := range ring.Partition(ring.Partitions) {
		if n, isIndexed := ti.countObjects(part); isIndexed {
			c.Counts = append(c.Counts, KeyCount{Part: part, Live: max(n-all[part], 0),
				Tombstones: all[part], Sloppy: sloppy[part]})
		}
	}
	return nil
}

// countObjects returns the number of objects in a partition, without its commit record, and whether
// its tombstone index is complete.
func (ti *tombstoneIndex) countObjects(part ring.Partition) (n int, isIndexed bool) {
	s := &ti.trees.parts[part]
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.tree != nil {
		n = s.tree.Entries()
	}
	if n > 0 && ti.acceptor.parts[part].commit.Load() >= commitCleared {
		n--
	}
	return n, s.built && s.pendingReindexes.Load() == 0 && ti.objects.collectsTombstones(part)
}
