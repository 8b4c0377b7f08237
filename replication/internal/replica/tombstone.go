package replica

import (
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// This file is the storage side of tombstone garbage collection.
//
// The first owner of a partition coordinates the collection, and keeps an index of the partition's
// deleted keys. An index entry is written and removed in the same batch as its object, so the cost
// of finding tombstones depends only on their number. A store that was written without the index
// gets it when the Merkle trees are built, which reads all objects anyway. That happens after every
// run of a version that lacks the index, because such a run invalidates the persisted trees.
//
//	't' partition u16, key   nothing, or an agreement
//	agreement                incarnation u32 | nanoseconds u64 | digest u64, all big endian
//
// An agreement records that every owner had the tombstone with that digest, at that time of that
// incarnation of this node. For example, key "k" of partition 5, with digest 0x1d agreed one second
// into incarnation 2:
//
//	74 0005 6b   00000002 000000003b9aca00 000000000000001d
const (
	TombstonePrefix = 't'
	agreementBytes  = 20
	// maxIndexEntriesPerPage limits the index entries that are examined for one page.
	maxIndexEntriesPerPage = 16 << 10
)

// TombstoneKey returns the storage key of an entry in the tombstone index.
func TombstoneKey(part ring.Partition, key []byte) []byte {
	k := AppendDataKey(make([]byte, 0, DataHeadBytes+len(key)), part, key)
	k[0] = TombstonePrefix
	return k
}

// collectsTombstones reports whether this node maintains the tombstone index of a partition.
func (r *Replica) collectsTombstones(part ring.Partition) bool {
	return r.placement.Load().Owners(part)[0] == r.self
}

// updateIndexes adds to b the changes of the tombstone and expiry indexes that follow from
// replacing old with next.
func (r *Replica) updateIndexes(b *lsm.Batch, part ring.Partition, key []byte, old,
	next *version.Object) {
	indexExpiry(b, part, key, old, next)
	switch was, is := old.Deleted(), next.Deleted(); {
	case was == is || !r.collectsTombstones(part):
	case is:
		b.Put(TombstoneKey(part, key), nil)
	default:
		b.Delete(TombstoneKey(part, key))
	}
}

// reindexKeys corrects the tombstone index entries of the given keys.
func (r *Replica) reindexKeys(part ring.Partition, keys ...[]byte) error {
	for _, key := range keys {
		if err := r.prefetchRemote(part, key); err != nil {
			return err
		}
	}
	p := r.lock(part)
	defer p.mu.Unlock()
	var b lsm.Batch
	for _, key := range keys {
		listed, err := HasKey(r.store, TombstoneKey(part, key))
		if err != nil {
			return err
		}
		o, _, err := r.Read(part, key)
		if err != nil {
			return err
		}
		if deleted := o.Deleted(); deleted && !listed {
			b.Put(TombstoneKey(part, key), nil)
		} else if listed && !deleted {
			b.Delete(TombstoneKey(part, key))
		}
	}
	if b.Len() == 0 {
		return nil
	}
	return r.store.Apply(&b)
}

// reindexPartition builds the tombstone index of a partition of which this node has become the
// first owner.
func (r *Replica) reindexPartition(part ring.Partition) error {
	it := r.store.Iter(DataRange(part))
	var tombstones reindexQueue
	var failed error
	for failed == nil && it.Next() {
		o, err := version.DecodeObject(it.Value())
		if err == nil && o.Deleted() { // a corrupt object must not block other tombstones
			failed = tombstones.add(r, part, it.Key()[DataHeadBytes:])
		}
	}
	err := errors.Join(failed, it.Close(), tombstones.flush(r, part))
	if err != nil {
		return err
	}
	p := r.lock(part)
	defer p.mu.Unlock()
	p.pendingReindexes.Add(-1)
	r.persistTree(part)
	return nil
}

// reindexQueue batches deleted keys that may be missing from the tombstone index.
type reindexQueue [][]byte

func (u *reindexQueue) add(r *Replica, part ring.Partition, key []byte) error {
	*u = append(*u, append([]byte(nil), key...))
	if len(*u) < lockedObjects {
		return nil
	}
	return u.flush(r, part)
}

func (u *reindexQueue) flush(r *Replica, part ring.Partition) error {
	keys := *u
	*u = nil
	return r.reindexKeys(part, keys...)
}

// tombstonePage reads a page of the tombstone index, starting at w.Lower. The page holds the
// tombstones of one partition that are due for a check. Those with an agreement between w.Earliest
// and w.Latest are marked Agreed and are due for their second check. Those with a later agreement
// are skipped. On return w.Lower is the start of the next page, or nil at the end of the index.
func (r *Replica) tombstonePage(w *Work) error {
	lower := w.Lower
	if lower == nil {
		lower = []byte{TombstonePrefix}
	}
	w.Lower = nil
	it := r.store.Iter(lower, []byte{TombstonePrefix + 1})
	all, size := w.Result.Entries, 0
	for read := 0; it.Next(); read++ {
		k := it.Key()
		part, key := DecodePartition(k[1:]), k[DataHeadBytes:]
		if read == maxIndexEntriesPerPage ||
			len(all) > 0 && (part != w.Part || len(all) == w.Limit ||
				size+len(key)+MaxEntryOverhead > PageBytes) {
			w.Lower = append([]byte(nil), k...)
			break
		}
		agreed, waits := r.agreement(it.Value(), w)
		if waits {
			continue
		}
		o, _, err := r.Read(part, key)
		if err != nil {
			continue // a corrupt object must not block other tombstones
		}
		if !o.Deleted() {
			if err := r.reindexKeys(part, key); err != nil {
				return errors.Join(err, it.Close())
			}
			continue
		}
		w.Part = part
		size += len(key) + MaxEntryOverhead
		all = append(all, Entry{Part: part, Key: append([]byte(nil), key...), Digest: o.Digest(),
			Agreed: agreed != 0 && agreed == o.Digest()})
	}
	w.Result.Entries = all
	return it.Close()
}

// agreement decodes an index value. It returns the agreed digest, or 0 if there is no valid
// agreement, and whether it is too early for the second check.
func (r *Replica) agreement(b []byte, w *Work) (digest uint64, waits bool) {
	if len(b) != agreementBytes || binary.BigEndian.Uint32(b) != r.firstIncarnation {
		return 0, false
	}
	at := time.Duration(binary.BigEndian.Uint64(b[4:]))
	if at < w.Earliest {
		return 0, false
	}
	return binary.BigEndian.Uint64(b[12:]), at > w.Latest
}

// recordAgreement records that all owners had the tombstones w.Entries at time w.Latest.
func (r *Replica) recordAgreement(w *Work) error {
	return r.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		for _, e := range entries {
			name := TombstoneKey(w.Part, e.Key)
			listed, err := HasKey(r.store, name)
			if err != nil {
				return err
			}
			if !listed {
				continue // the key was overwritten
			}
			v := binary.BigEndian.AppendUint32(make([]byte, 0, agreementBytes), r.firstIncarnation)
			v = binary.BigEndian.AppendUint64(v, uint64(w.Latest))
			b.Put(name, binary.BigEndian.AppendUint64(v, e.Digest))
		}
		if b.Len() == 0 {
			return nil
		}
		return r.store.Apply(b)
	})
}

// inLockedChunks calls fn with successive chunks of w.Entries and an empty batch, holding the
// partition's lock for each call. It calls fn once if there are no entries.
func (r *Replica) inLockedChunks(w *Work, fn func(entries []Entry, b *lsm.Batch) error) error {
	doChunk := func(entries []Entry) error {
		if w.Kind != WorkLeave && w.Kind != WorkAgreed { // these read no objects
			if err := r.prefetchAllRemote(w.Part, entries); err != nil {
				return err
			}
		}
		p := r.lock(w.Part)
		defer p.mu.Unlock()
		return fn(entries, new(lsm.Batch))
	}
	if len(w.Entries) == 0 {
		return doChunk(nil)
	}
	for chunk := range slices.Chunk(w.Entries, lockedObjects) {
		if err := doChunk(chunk); err != nil {
			return err
		}
	}
	return nil
}

// checkTombstones returns those of w.Entries for which this node has an identical tombstone, and
// sets Result.Any if the partition has pending hints. The result holds durably only after a sync.
func (r *Replica) checkTombstones(w *Work) error {
	return r.inLockedChunks(w, func(entries []Entry, _ *lsm.Batch) error {
		if w.Result.Any {
			return nil
		}
		hasHints, err := r.hasHintsLocked(w.Part)
		if err != nil {
			return err
		}
		w.Result.Any = hasHints
		pledge := &r.parts[w.Part].acceptor.promise
		w.Result.Gen = max(w.Result.Gen, pledge.Gen)
		for _, e := range entries {
			if !pledge.Whole && r.Policy(e.Key) == version.Linearizable {
				continue // the acceptor's state is incomplete
			}
			o, _, err := r.Read(w.Part, e.Key)
			if err != nil {
				return err
			}
			if o.Deleted() && o.Digest() == e.Digest { // an expired value may not be purged yet
				w.Result.Entries = append(w.Result.Entries, e)
			}
		}
		return nil
	})
}

// purgeTombstones deletes those tombstones of w.Entries that are unchanged.
func (r *Replica) purgeTombstones(w *Work) error {
	return r.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		var gone []Entry
		var changes []change
		owner := &r.parts[w.Part].acceptor
		pledge, isApart := owner.promise, false
		for _, e := range entries {
			isApart = isApart || r.Policy(e.Key) == version.Linearizable
			old, _, err := r.Read(w.Part, e.Key)
			if err != nil {
				return err
			}
			if len(old.Clock) == 0 || old.Digest() != e.Digest || !old.Deleted() {
				continue
			}
			b.Delete(DataKey(w.Part, e.Key))
			r.updateIndexes(b, w.Part, e.Key, &old, &version.Object{})
			gone, changes = append(gone, e), append(changes, change{key: e.Key, old: old})
		}
		if isApart { // other owners may purge keys that were overwritten here
			pledge.Gen = max(pledge.Gen, w.Gen)
			r.putPromise(b, w.Part, &pledge)
		}
		if b.Len() == 0 {
			return nil
		}
		p := &r.parts[w.Part]
		p.stageTreeUpdate(b, w.Part, changes)
		err := r.store.Apply(b)
		if isVisible(err) {
			p.commitTreeUpdate(changes, w.WallMillis)
			owner.set(pledge)
		}
		if err == nil {
			w.Result.Entries = append(w.Result.Entries, gone...)
		}
		return err
	})
}
