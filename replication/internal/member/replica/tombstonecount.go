package replica

import "kvd/replication/ring"

// The first owner of a partition keeps an index of its tombstones; see tombstone.go. Counting that
// index gives the number of tombstones, and the Merkle tree gives the number of all objects. If
// entries did not fit on the disk, the index has an overflow marker, which is an entry with an
// empty key; see tombstonespace.go.

// KeyCount describes the keys of a partition whose tombstones this node collects.
type KeyCount struct {
	Part             ring.Partition
	Live, Tombstones int
	Sloppy           int // tombstones of keys that a fallback replica can hold
	// NeedsReindex means that the index lacks entries, and now has room for them.
	NeedsReindex bool
}

// CountTombstones returns the job that counts the entries of the tombstone index. It omits the
// partitions whose index or Merkle tree is being built, and all of them after an error. It also
// corrects the estimated size of the index, which failed writes and deleted partitions distort.
func CountTombstones(done func([]KeyCount)) *Work {
	var counts []KeyCount
	return newJob(JobCountTombstones, func(r *Replica, w *Work) (err error) {
		counts, err = r.countTombstones(w)
		return err
	}, func(error) { done(counts) })
}

func (r *Replica) countTombstones(w *Work) (counts []KeyCount, err error) {
	ti := &r.tombstones
	var all, sloppy [ring.Partitions]int
	var hasMarker [ring.Partitions]bool
	// The correction is the measured size of the index less the estimate before the scan.
	correction := -ti.objects.indexBytes.Load()
	_, err = ti.scan(w, nil, func(part ring.Partition, key, _ []byte) bool {
		if isOverflowMarker := len(key) == 0; isOverflowMarker {
			// This is an estimate: it lacks the entries that were omitted before a restart.
			overflow := &ti.objects.parts[part].overflow
			revisited := overflow.revisited.Load()
			all[part] = int(overflow.omitted.Load() - revisited)
			hasMarker[part] = true
			return true
		}

		correction += indexEntryBytes(key)
		all[part]++
		if !ti.objects.isPaxos(key) {
			sloppy[part]++
		}
		return true
	})

	if err != nil {
		return nil, err
	}

	ti.objects.indexBytes.Add(correction)
	// A rebuild reads a whole partition, so it waits until there is room for many entries.
	hasSpace := ti.objects.indexIsBelow(50) // percent of its limit
	for part := range ring.Partition(ring.Partitions) {
		n, isBuilt := r.countObjects(part)
		isIndexed := isBuilt && ti.trees.parts[part].pendingReindexes.Load() == 0
		if isIndexed && ti.objects.collectsTombstones(part) {
			counts = append(counts, KeyCount{Part: part, Live: max(n-all[part], 0),
				Tombstones: all[part], Sloppy: sloppy[part],
				NeedsReindex: hasMarker[part] && hasSpace})
		}
	}
	return counts, nil
}

// countObjects returns the number of objects in a partition, without its commit record. The number
// is 0 until the Merkle tree is built.
func (r *Replica) countObjects(part ring.Partition) (n int, isBuilt bool) {
	s := &r.trees.parts[part]
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.tree != nil && s.built {
		n = s.tree.Entries()
	}
	// The values from commitCleared on mean that a commit record is stored; see commitrecord.go.
	if n > 0 && r.acceptor.parts[part].commit.Load() >= commitCleared {
		n--
	}
	return n, s.built
}
