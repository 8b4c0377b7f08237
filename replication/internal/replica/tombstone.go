package replica

import (
	"encoding/binary"
	"errors"
	"time"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// What a replica does for the collection of tombstones: see collect.go.
//
// The first owner of a partition, who has its tombstones forgotten, lists the keys that are deleted
// there. An entry of the list is written and removed in one batch with the object that it is about,
// so that to find tombstones costs what they are and not what else there is. A store that was
// filled without the list gets it when the trees are built, which reads all objects anyway: trees
// that were kept do not count behind a version that lists nothing.
//
//	't' partition u16, key   nothing, or an agreement
//	agreement                incarnation u32 | nanoseconds u64 | digest u64, all big endian
//
// An agreement says that at that time of that life of this node every owner had the tombstone with
// that digest. Key "k" of partition 5, and what it says of the digest 0x1d after one second of life
// 2:
//
//	74 0005 6b   00000002 000000003b9aca00 000000000000001d
const (
	TombstonePrefix = 't'
	agreementBytes  = 20
	// lockedTombstones are read or forgotten while writes of the partition wait.
	lockedTombstones = 32
	// maxIndexEntriesPerPage bounds the entries of the list that are read for one page.
	maxIndexEntriesPerPage = 16 << 10
)

func TombstoneKey(part ring.Partition, key []byte) []byte {
	k := AppendDataKey(make([]byte, 0, DataHeadBytes+len(key)), part, key)
	k[0] = TombstonePrefix
	return k
}

// collectsTombstones reports whether this node lists the deleted keys of a partition.
func (r *Replica) collectsTombstones(part ring.Partition) bool {
	return r.placement.Load().Owners(part)[0] == r.self
}

// updateIndexes puts into b what a change of an object means for the list of deleted keys, and for
// the index of those that expire.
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

// reindexKeys makes the list of deleted keys right about some keys.
func (r *Replica) reindexKeys(part ring.Partition, keys ...[]byte) error {
	for _, key := range keys {
		if err := r.prefetchRemote(part, key); err != nil {
			return err
		}
	}
	p := &r.parts[part]
	p.mu.Lock()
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

// reindexPartition lists the deleted keys of a partition that this node has become the first owner
// of.
func (r *Replica) reindexPartition(part ring.Partition) error {
	it := r.store.Iter(DataRange(part))
	var tombstones reindexQueue
	var failed error
	for failed == nil && it.Next() {
		o, err := version.DecodeObject(it.Value())
		if err == nil && o.Deleted() { // damage keeps no other tombstone
			failed = tombstones.add(r, part, it.Key()[DataHeadBytes:])
		}
	}
	err := errors.Join(failed, it.Close(), tombstones.flush(r, part))
	if err != nil {
		return err
	}
	p := &r.parts[part]
	p.mu.Lock()
	defer p.mu.Unlock()
	p.pendingReindexes.Add(-1)
	r.persistTree(part)
	return nil
}

// reindexQueue gathers deleted keys that the list may lack.
type reindexQueue [][]byte

func (u *reindexQueue) add(r *Replica, part ring.Partition, key []byte) error {
	*u = append(*u, append([]byte(nil), key...))
	if len(*u) < lockedTombstones {
		return nil
	}
	return u.flush(r, part)
}

func (u *reindexQueue) flush(r *Replica, part ring.Partition) error {
	keys := *u
	*u = nil
	return r.reindexKeys(part, keys...)
}

// tombstonePage reads a page of the list of deleted keys, from Lower on: tombstones of one
// partition that are to be asked about. Those on which all have agreed between Earliest and Latest
// are to be asked about for the second time, those on which they have agreed since are left out.
// Lower is then where the next page begins, nil at the end of the list.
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
			continue // damage keeps no other tombstone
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

// agreement returns the digest on which all have agreed, 0 for none that counts, and whether it is
// too early to ask again.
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

// recordAgreement notes that all owners have had the same tombstones, at the time Latest.
func (r *Replica) recordAgreement(w *Work) error {
	return r.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		for _, e := range entries {
			name := TombstoneKey(w.Part, e.Key)
			listed, err := HasKey(r.store, name)
			if err != nil {
				return err
			}
			if !listed {
				continue // it was written again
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

// inLockedChunks gives the entries of w to fn, a few at a time, each time under the lock of the
// partition.
func (r *Replica) inLockedChunks(w *Work, fn func(entries []Entry, b *lsm.Batch) error) error {
	p := &r.parts[w.Part]
	turn := func(entries []Entry) error {
		if w.Kind != WorkLeave && w.Kind != WorkAgreed { // which read no objects
			if err := r.prefetchAllRemote(w.Part, entries); err != nil {
				return err
			}
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		return fn(entries, new(lsm.Batch))
	}
	left := w.Entries
	for len(left) > lockedTombstones {
		if err := turn(left[:lockedTombstones]); err != nil {
			return err
		}
		left = left[lockedTombstones:]
	}
	return turn(left)
}

// checkTombstones keeps of Entries those that are the same here, and tells whether anybody is owed
// anything of the partition. What it answers is durable once Sync has returned.
func (r *Replica) checkTombstones(w *Work) error {
	return r.inLockedChunks(w, func(entries []Entry, _ *lsm.Batch) error {
		if w.Result.Any {
			return nil
		}
		any, err := r.hasHintsLocked(w.Part)
		if err != nil {
			return err
		}
		w.Result.Any = any
		pledge := &r.parts[w.Part].acceptor.promise
		w.Result.Gen = max(w.Result.Gen, pledge.Gen)
		for _, e := range entries {
			if !pledge.Whole && r.Policy(e.Key) == version.Linearizable {
				continue // what it has says nothing
			}
			o, _, err := r.Read(w.Part, e.Key)
			if err != nil {
				return err
			}
			if o.Deleted() && o.Digest() == e.Digest { // an expired value may not be emptied yet
				w.Result.Entries = append(w.Result.Entries, e)
			}
		}
		return nil
	})
}

// purgeTombstones forgets the deleted objects that are still the same.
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
		if isApart { // others forget also what was written again here
			pledge.Gen = max(pledge.Gen, w.Gen)
			r.putPromise(b, w.Part, &pledge)
		}
		if b.Len() == 0 {
			return nil
		}
		p := &r.parts[w.Part]
		p.stageTreeUpdate(b, w.Part, changes)
		err := r.store.Apply(b)
		if err == nil || errors.Is(err, lsm.ErrInDoubt) {
			if len(changes) > 0 {
				p.commitTreeUpdate(changes, w.WallMillis)
			}
			owner.set(pledge)
		}
		if err == nil {
			w.Result.Entries = append(w.Result.Entries, gone...)
		}
		return err
	})
}
