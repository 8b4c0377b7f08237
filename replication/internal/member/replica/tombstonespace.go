package replica

import (
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/ring"
)

// The tombstone index lists the deleted keys for garbage collection; see tombstone.go. A tombstone
// is hardly smaller than a small value, and its index entry repeats the key. If every delete added
// an entry, deleting would fill the disk. The index therefore takes at most as much space as is
// left for new data. It may always take a quarter of the disk reserve (see disk.go), so that
// purging continues on a full disk.
//
// In place of an entry that does not fit, the batch writes the partition's overflow marker, which
// is an entry with an empty key. CountTombstones finds the markers. When purges have freed space,
// ReindexTombstones adds the missing entries and deletes the marker. Versions without this limit
// delete a marker like any entry that has no tombstone.

// indexOverflow counts the entries that were omitted from a partition's index since Open. It
// changes under partition.mu.
type indexOverflow struct {
	omitted   atomic.Int64
	revisited atomic.Int64 // value of omitted at the start of the latest finished rebuild
}

// rollBack resets the count to omitted, its value before a write that ended with err, if that write
// would have blocked. A worker repeats such a write, and would count its entries a second time. The
// caller has held partition.mu since it read the count.
func (o *indexOverflow) rollBack(omitted int64, err error) {
	if err == errWouldWait {
		o.omitted.Store(omitted)
	}
}

func overflowMarker(part ring.Partition) []byte { return TombstoneKey(part, nil) }

// indexEntryBytes estimates the disk space of an entry, including its future agreement.
func indexEntryBytes(key []byte) int64 {
	const engineOverhead = 10
	return int64(DataHeadBytes + len(key) + agreementBytes + engineOverhead)
}

// indexIsBelow reports whether the tombstone index takes less than a percentage of its limit.
// There is no limit if the size of the disk is unknown.
func (st *objectStore) indexIsBelow(percent int64) bool {
	d := st.disk()
	limit := max(d.AvailableBytes, d.ReserveBytes/4)
	return d.AvailableBytes < 0 || st.indexBytes.Load() < limit/100*percent
}

// indexTombstone adds to b the index entry of key, or the overflow marker. The caller holds the
// partition's lock until b is applied.
func (st *objectStore) indexTombstone(b *lsm.Batch, part ring.Partition, key []byte) {
	if st.indexIsBelow(100) {
		st.indexBytes.Add(indexEntryBytes(key))
		b.Put(TombstoneKey(part, key), nil)
		return
	}
	st.parts[part].overflow.omitted.Add(1)
	b.Put(overflowMarker(part), nil)
}

// setOverflowMarker writes or deletes the marker of a partition. The caller holds its lock.
func (st *objectStore) setOverflowMarker(part ring.Partition, isWanted bool) error {
	exists, err := HasKey(st.store, overflowMarker(part))
	if err != nil || exists == isWanted {
		return err
	}
	if isWanted {
		return put(st.store, overflowMarker(part), nil)
	}
	return remove(st.store, overflowMarker(part))
}
