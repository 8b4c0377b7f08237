package lsm

import (
	"encoding/binary"
	"math/rand/v2"
	"time"

	"kvd/lsm/internal/memindex"
	"kvd/lsm/internal/overlay"
	"kvd/lsm/internal/txn"
	"kvd/lsm/kv"
	"kvd/sstable"
)

// IndexedBatch is a batch that can be read. A read returns the batch's own writes, and the current
// state of the database for all other keys. Other readers see none of the writes until Commit.
//
// An IndexedBatch is not isolated from concurrent writes, and Commit detects no conflicts; use
// [DB.Update] for that. It holds no resources, so it needs no Close. A write that returns an error
// leaves the batch unchanged and usable. An IndexedBatch is not safe for concurrent use.
type IndexedBatch struct {
	db     *DB
	writes overlay.Batch

	// The field writes also records gaps: key ranges in which iterators have found no pair, and
	// which later iterators skip; see overlay.Gaps. When another writer puts a key into the
	// database, that key must be cut out of the gaps. The next two fields track that work. A
	// commitMark is a position among the entries of a memtable, which are stored in commit order;
	// see memtable.go.
	viewed  sstable.Seq // the sequence number at which the newest iterator reads the database
	scanned commitMark  // the writes to the database up to here have been cut out of the gaps
}

// NewIndexedBatch returns an empty batch that reads from db and commits to it.
func (db *DB) NewIndexedBatch() *IndexedBatch { return &IndexedBatch{db: db} }

// Put sets the value of key, copying both. It returns a [*KeySizeError], [*ValueSizeError] or
// [*BatchSizeError] if a limit would be exceeded.
func (b *IndexedBatch) Put(key, value []byte) error { return b.writes.Put(key, value) }

// PutExpiring is like Put, but the key is deleted at the given time; see [DB.PutExpiring]. The
// batch itself sees the key regardless of that time.
func (b *IndexedBatch) PutExpiring(key, value []byte, expires time.Time) error {
	return b.writes.PutExpiring(key, value, expires)
}

// Delete removes key if it exists. It returns the same errors as Put.
func (b *IndexedBatch) Delete(key []byte) error { return b.writes.Delete(key) }

// DeleteRange removes all keys in [lower, upper), including those that the batch has put so far. A
// nil bound is unbounded. It returns the same errors as Put, and a [*RangeError] if upper is less
// than lower, or empty but not nil.
func (b *IndexedBatch) DeleteRange(lower, upper []byte) error {
	return b.writes.DeleteRange(lower, upper)
}

// Get returns a copy of the value of key, or [ErrNotFound].
func (b *IndexedBatch) Get(key []byte) ([]byte, error) { return b.GetTo(nil, key) }

// GetTo appends the value of key to dst and returns the result. On error it returns dst unchanged.
func (b *IndexedBatch) GetTo(dst, key []byte) ([]byte, error) {
	switch value, deleted, written := b.writes.Get(key); {
	case !written || b.db.state.Load() == nil: // the DB also reports that it is closed
		return b.db.GetTo(dst, key)
	case deleted:
		return dst, ErrNotFound
	default:
		return nonNil(append(dst, value...)), nil
	}
}

// Has reports whether key exists.
func (b *IndexedBatch) Has(key []byte) (bool, error) {
	if _, _, written := b.writes.Get(key); !written {
		return b.db.Has(key)
	}
	return exists(b.GetTo(nil, key))
}

// NewIter returns an iterator over the database as it would be if the batch were committed now. The
// iterator sees no later writes, neither to the batch nor to the database, and remains valid after
// Commit and Reset.
func (b *IndexedBatch) NewIter(o IterOptions) *Iter {
	base := b.db.NewIter(o)
	if base.isOpen() && base.c.seq != b.viewed {
		b.updateGaps(base.c.state.mem, base.c.seq)
	}
	return overlayIter(b.db, base, o, &b.writes, nil)
}

// updateGaps removes the keys that others have written up to seq from the gaps of the batch. The
// caller has pinned mem, the active memtable at seq. If those writes are not all in mem, or
// outnumber the batch's own, it clears the gaps instead, and iterators find them again.
func (b *IndexedBatch) updateGaps(mem *memtable, seq sstable.Seq) {
	gaps := b.writes.Gaps()
	at := &b.scanned
	gaps.Advance() // older iterators miss the new writes, so they may record no more gaps
	hadGaps := gaps.Load() != nil

	// An ingestion takes sequence numbers without adding entries to the memtable, so a scan would
	// miss its keys. It also marks the memtable as full, which is why a full memtable is not
	// scanned.
	canScan := at.mem == mem && !mem.full.Load() && seq <= at.seq+sstable.Seq(b.Len())
	// The scan starts at the mark, and must cover all writes since the previous view. A mark that
	// was taken at the end of this function can be beyond that view, and the scan would then miss
	// the writes in between.
	if !canScan || at.seq > b.viewed {
		gaps.Clear()
	}

	b.viewed = seq
	for canScan && at.seq < seq {
		key := mem.arena.Key(at.offset)
		gaps.Cut(key.User)
		at.seq = key.Seq()
		at.offset = mem.arena.NextNode(at.offset)
	}

	// If no scan was possible, move the mark to the latest commit, so that the next call can scan
	// from there. That takes the commit lock, which pays off only if there are gaps.
	if !canScan && hadGaps && b.db.commit.TryAcquire() {
		*at = b.db.commit.mem.markAt(b.db.commit.lastSeq)
		b.db.commit.Unlock()
	}
}

// beforeAllWrites is a snapshot at sequence number 0. It has no tombstones, so it never changes.
var beforeAllWrites Snapshot

// overlayIter returns an iterator that merges writes with base, an iterator of db with the options
// o. If reads is not nil, the ranges that the iterator passes are added to it.
//
// The result is an ordinary Iter whose only input is the merged pairs, so that other iterators need
// no code for batches. It reads at sequence number 0, where it sees no range tombstones, because
// base has applied those already.
func overlayIter(db *DB, base *Iter, o IterOptions, writes *overlay.Batch,
	reads *txn.ReadSet,
) *Iter {
	if base.Err() != nil {
		return base
	}

	it := db.newIter(o, &beforeAllWrites)
	c := it.c
	if c == nil { // db was closed
		_ = base.Close()
		return it
	}

	var pairs sstable.Iterator = writes.NewIter(base, c.lower, c.upper)
	if reads != nil {
		pairs = txn.NewTracker(pairs, reads, txn.Range{Lower: c.lower, Upper: c.upper})
	}

	_ = c.merge.Close() // its inputs have read nothing, so they have no errors
	c.merge.Init([]sstable.MergeInput{{Iterator: pairs}})
	return it
}

// Len returns the number of writes.
func (b *IndexedBatch) Len() int { return b.writes.Writes().Len() }

// Bytes returns the encoded size, which is limited to [MaxBatchBytes].
func (b *IndexedBatch) Bytes() int { return b.writes.Writes().Bytes() }

// Reset discards the writes.
func (b *IndexedBatch) Reset() { b.writes.Reset() }

// Commit applies the writes atomically, like [DB.Apply], and returns the same errors. On success it
// empties the batch, which can then be reused. On error the batch keeps its writes.
func (b *IndexedBatch) Commit(d Durability) error {
	err := b.db.Apply(b.writes.Writes(), d)
	if err == nil {
		b.Reset()
	}
	return err
}

// preparedBatch is a batch that is about to be committed (see commit.go), together with the
// memtable space that it needs.
type preparedBatch struct {
	*kv.Content
	seed       uint64 // determines the skip list heights of the entries
	nodeBytes  int64  // arena space of the entries
	towerBytes int64  // additional space if the entries are linked into the skip list
}

// prepareBatch computes the memtable space that b needs, with and without the skip list.
func prepareBatch(b *Batch) preparedBatch {
	c := kv.ContentOf(b)
	w := preparedBatch{Content: c, seed: rand.Uint64(), nodeBytes: nodeBytesOf(c)}
	for i := range w.Count {
		w.towerBytes += 8 * int64(memindex.HeightOf(w.seed, i))
	}
	return w
}

// nodeBytesOf returns the arena space of the entries of c, without skip list links.
func nodeBytesOf(c *kv.Content) int64 { return memindex.NodeHeader*8*int64(c.Count) + 8*c.Words }

// seal writes the batch header, after which Record is a complete WAL record. base is the sequence
// number of the first write.
func (w *preparedBatch) seal(base sstable.Seq) {
	binary.LittleEndian.PutUint64(w.Record, uint64(base))
	binary.LittleEndian.PutUint32(w.Record[8:], w.Count)
}
