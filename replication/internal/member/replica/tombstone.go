package replica

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// This file is the storage side of tombstone garbage collection. A tombstone may be purged only if
// no node can bring back the value that it has deleted. It is therefore checked twice, a grace
// period apart, on the nodes that can hold its key; see repair.TombstoneGC.
//
// The first owner of a partition coordinates the collection, and keeps an index of the partition's
// deleted keys. An index entry is written and removed in the same batch as its object, so the cost
// of finding tombstones depends only on their number. A store that was written without the index
// gets it when the Merkle trees are built, which reads all objects anyway. That happens after every
// run of a version that lacks the index, because such a run invalidates the persisted trees.
//
//	't' partition u16, key   nothing, or an agreement
//	't' partition u16        nothing; entries are missing for lack of space: tombstonespace.go
//	agreement                origin u32 | nanoseconds u64 | digest u64, all big endian
//
// An agreement records that every owner had the tombstone with that digest, at that time on the
// GraceClock with that origin. That clock measures the grace period in the running time of the
// node, and its readings are comparable only if they have the same origin; see tombstoneclock.go.
// For example, key "k" of partition 5, with digest 0x1d agreed one second into incarnation 2:
//
//	74 0005 6b   00000002 000000003b9aca00 000000000000001d
const (
	TombstonePrefix = 't'
	agreementBytes  = 20
	// maxIndexEntriesPerPage limits the index entries that are examined for one page.
	maxIndexEntriesPerPage = 16 << 10
	indexEntriesPerStep    = 3 * lockedObjects
)

// tombstoneIndex rebuilds and reads the tombstone index, and purges tombstones. Its state is in the
// store, where the entries of a partition change only under partition.mu.
type tombstoneIndex struct {
	objects  *objectStore
	trees    *treeStore
	hints    *hintStore
	acceptor *acceptor
	clock    GraceClock // fixed after Replica.StartGraceClock
}

// TombstoneKey returns the storage key of an entry in the tombstone index.
func TombstoneKey(part ring.Partition, key []byte) []byte {
	k := AppendDataKey(make([]byte, 0, DataHeadBytes+len(key)), part, key)
	k[0] = TombstonePrefix
	return k
}

// collectsTombstones reports whether this node maintains the tombstone index of a partition.
func (st *objectStore) collectsTombstones(part ring.Partition) bool {
	return st.placement.Load().Owners(part)[0] == st.self
}

// reindexKeys corrects the tombstone index entries of the given keys.
func (ti *tombstoneIndex) reindexKeys(part ring.Partition, keys ...[]byte) error {
	for _, key := range keys {
		if err := ti.objects.prefetchRemote(part, key); err != nil {
			return err
		}
	}

	p := ti.objects.lock(part)
	defer p.mu.Unlock()

	var b lsm.Batch
	for _, key := range keys {
		indexed, err := HasKey(ti.objects.store, TombstoneKey(part, key))
		if err != nil {
			return err
		}
		o, _, err := ti.objects.read(part, key)
		if err != nil {
			return err
		}
		if deleted := isPurgeable(key, &o); deleted && !indexed {
			ti.objects.indexTombstone(&b, part, key)
		} else if indexed && !deleted {
			b.Delete(TombstoneKey(part, key))
		}
	}

	if b.Len() == 0 {
		return nil
	}
	return applyMetadata(ti.objects.store, &b)
}

// ReindexTombstones returns the job that builds the tombstone index of a partition, as far as it
// fits. Afterwards the partition has an overflow marker unless its index is complete.
func ReindexTombstones(part ring.Partition, done func(error)) *Work {
	run := func(r *Replica, w *Work) error { return r.tombstones.reindexPartition(w, part) }
	return newJob(JobReindexTombstones, run, done).on(part, nil)
}

func (ti *tombstoneIndex) reindexPartition(w *Work, part ring.Partition) error {
	p := ti.objects.lock(part) // a write in progress may have seen the previous first owner
	// A full disk omits index entries and counts them; see tombstonespace.go. The index is complete
	// only if this count does not grow during the rebuild.
	omitted := p.overflow.omitted.Load()
	p.mu.Unlock()

	hasSpace := ti.objects.indexIsBelow(100) // percent of its limit
	if hasSpace {
		it := ti.objects.scanOnce(DataRange(part))
		err := ti.reindexFrom(w, part, it, func(_, object []byte) (bool, error) {
			o, err := version.DecodeObject(object)
			return err == nil && o.Deleted(), nil // a corrupt object must not block the others
		})
		if err != nil {
			return err
		}
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	if hasSpace {
		p.overflow.revisited.Store(max(omitted, p.overflow.revisited.Load()))
	}

	isComplete := hasSpace && p.overflow.omitted.Load() == omitted
	if err := ti.objects.setOverflowMarker(part, !isComplete); err != nil {
		return err
	}

	ti.trees.parts[part].pendingReindexes.Add(-1)
	ti.trees.persist(part)
	return nil
}

// reindexFrom calls visit for each object of an iterator over a partition, and closes the iterator.
// The keys that visit reports as tombstones are added to the index if they are missing. The first
// error ends the iteration. Between objects, it calls w.yield, which may pause in favor of client
// requests.
func (ti *tombstoneIndex) reindexFrom(w *Work, part ring.Partition, it StoreIter,
	visit func(key, object []byte) (isTombstone bool, err error)) (err error) {
	var keys [][]byte
	for ; err == nil && it.Next(); w.yield() {
		key := it.Key()[DataHeadBytes:]
		isTombstone := false
		if isTombstone, err = visit(key, it.Value()); !isTombstone {
			continue
		}
		keys = append(keys, bytes.Clone(key))
		if len(keys) == lockedObjects {
			err = ti.reindexKeys(part, keys...)
			keys = nil
		}
	}
	return errors.Join(err, it.Close(), ti.reindexKeys(part, keys...))
}

// TombstoneScan selects a page of the tombstone index. The page holds the tombstones of one
// partition that are due for a check, which the agreement of each decides:
//
//   - Without an agreement, it is due for its first check.
//   - With an agreement up to Latest, it is due for its second check, and is marked Agreed.
//   - With a later agreement, it is skipped.
type TombstoneScan struct {
	From        []byte // the start of the page; afterwards that of the next, or nil at the end
	Limit       int
	Latest      time.Duration // the time on the GraceClock one grace period ago
	CacheLatest time.Duration // takes the place of Latest for the keys of Caches
	Caches      ring.CacheBuckets
	Unavailable []uint32 // members; the keys that they can hold are skipped
}

// ScanTombstones returns the job that reads the page that s selects, and advances s.From.
func ScanTombstones(s *TombstoneScan, done func(due []Entry, err error)) *Work {
	run := func(r *Replica, w *Work) error { return r.tombstones.page(w, s) }
	w := newJob(JobScanTombstones, run, nil)
	w.done = func(err error) { done(w.Result.Entries, err) }
	return w
}

func (ti *tombstoneIndex) page(w *Work, s *TombstoneScan) error {
	due, err := ti.dueEntries(w, s)
	if err != nil {
		return err
	}

	for _, e := range due {
		w.yield()
		o, _, err := ti.objects.read(e.Part, e.Key)
		if err != nil {
			continue // a corrupt object must not block other tombstones
		}

		if !isPurgeable(e.Key, &o) { // the index entry is outdated
			if err := ti.reindexKeys(e.Part, e.Key); err != nil {
				return err
			}
			continue
		}

		w.Result.Entries = append(w.Result.Entries, Entry{Part: e.Part, Key: e.Key,
			Digest: o.Digest(), Agreed: e.Digest != 0 && e.Digest == o.Digest()})
	}

	return nil
}

// dueEntries returns the index entries for a page, each with its agreed digest, and advances
// s.From.
func (ti *tombstoneIndex) dueEntries(w *Work, s *TombstoneScan) (due []Entry, err error) {
	read := 0
	size := 0
	s.From, err = ti.scan(w, s.From, func(part ring.Partition, key, value []byte) bool {
		if read == maxIndexEntriesPerPage {
			return false
		}
		if len(due) > 0 { // a page takes its first entry whatever its size
			isFull := len(due) == s.Limit || size+len(key)+MaxEntryOverhead > PageBytes
			if isFull || part != due[0].Part {
				return false
			}
		}

		read++
		// Skip the overflow marker, and keys that cannot be checked while a member is unavailable.
		if isMarker := len(key) == 0; isMarker || ti.canHold(s.Unavailable, part, key) {
			return true
		}

		latest := s.Latest
		if _, isCache := s.Caches[string(ring.BucketOf(key))]; isCache && ti.objects.isPaxos(key) {
			latest = s.CacheLatest
		}
		if agreed, tooEarly := ti.agreement(value, latest); !tooEarly {
			size += len(key) + MaxEntryOverhead
			due = append(due, Entry{Part: part, Key: bytes.Clone(key), Digest: agreed})
		}
		return true
	})

	return due, err
}

// canHold reports whether one of the members can hold a key of a partition that is not moving. Any
// member can hold an ordinary key, as a fallback replica. Linearizable keys have no fallback
// replicas, so only the owners can hold them.
func (ti *tombstoneIndex) canHold(members []uint32, part ring.Partition, key []byte) bool {
	isListed := func(id ring.NodeID) bool { return slices.Contains(members, id.Number()) }
	return len(members) > 0 && (!ti.objects.isPaxos(key) ||
		slices.ContainsFunc(ti.objects.placement.Load().Owners(part), isListed))
}

// scan visits the index from a key on. It returns the storage key of the first entry that visit
// does not accept, or nil at the end of the index.
//
// It closes its iterator before it yields. An open one keeps the SSTables that compactions have
// replaced on the disk, and the disk of a cache has no room for them.
func (ti *tombstoneIndex) scan(w *Work, from []byte,
	visit func(part ring.Partition, key, value []byte) bool) (next []byte, err error) {
	next = from
	if next == nil {
		next = []byte{TombstonePrefix}
	}

	for wantsMore := true; wantsMore && next != nil; w.yield() {
		it := ti.objects.store.Iter(next, []byte{TombstonePrefix + 1})
		next = nil
		for read := 1; next == nil && it.Next(); read++ {
			k := it.Key()
			isLast := read == indexEntriesPerStep
			if !isLast {
				wantsMore = visit(DecodePartition(k[1:]), k[DataHeadBytes:], it.Value())
			}
			if isLast || !wantsMore {
				next = bytes.Clone(k)
			}
		}

		if err := it.Close(); err != nil {
			return nil, err
		}
	}

	return next, nil
}

// agreement decodes an index value. It returns the agreed digest, or 0 if there is no valid
// agreement, and whether it is too early for the next check.
func (ti *tombstoneIndex) agreement(b []byte, latest time.Duration) (digest uint64, tooEarly bool) {
	if len(b) != agreementBytes || binary.BigEndian.Uint32(b) != ti.clock.origin {
		return 0, false
	}
	at := time.Duration(binary.BigEndian.Uint64(b[4:]))
	return binary.BigEndian.Uint64(b[12:]), at > latest
}

// RecordAgreement returns the job that records that all owners had the tombstones at the given time
// on the GraceClock. An entry without a digest revokes the agreement.
func RecordAgreement(part ring.Partition, tombstones []Entry, at time.Duration) *Work {
	run := func(r *Replica, w *Work) error { return r.tombstones.recordAgreement(w, at) }
	return newJob(JobRecordAgreement, run, onlyCountError).on(part, tombstones)
}

func (ti *tombstoneIndex) recordAgreement(w *Work, at time.Duration) error {
	return ti.objects.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		for _, e := range entries {
			name := TombstoneKey(w.Part, e.Key)
			indexed, err := HasKey(ti.objects.store, name)
			if err != nil {
				return err
			}
			if !indexed {
				continue // the key was overwritten
			}
			if e.Digest == 0 {
				b.Put(name, nil)
				continue
			}

			v := make([]byte, 0, agreementBytes)
			v = binary.BigEndian.AppendUint32(v, ti.clock.origin)
			v = binary.BigEndian.AppendUint64(v, uint64(at))
			b.Put(name, binary.BigEndian.AppendUint64(v, e.Digest))
		}

		if b.Len() == 0 {
			return nil
		}
		return applyMetadata(ti.objects.store, b)
	})
}

// Confirmation is a node's response to the coordinator of the collection.
type Confirmation struct {
	// Entries lists the tombstones whose value this node cannot resurrect: it has an identical
	// tombstone, or it is not an owner and lacks the key. A hint for such a key is harmless,
	// because handoff sends the current object.
	Entries  []Entry
	HasHints bool   // the partition has pending hints; set only if no tombstones were given
	Gen      uint64 // the acceptor's purge generation
}

// CheckTombstones returns the job that confirms tombstones. It is synced, because a tombstone may
// be confirmed only once it is durable.
func CheckTombstones(part ring.Partition, tombstones []Entry,
	done func(Confirmation, error)) *Work {
	var c Confirmation
	run := func(r *Replica, w *Work) error { return r.tombstones.check(w, &c) }
	w := newJob(JobCheckTombstones, run, func(err error) { done(c, err) })
	return w.on(part, tombstones).synced()
}

func (ti *tombstoneIndex) check(w *Work, c *Confirmation) error {
	return ti.objects.inLockedChunks(w, func(entries []Entry, _ *lsm.Batch) (err error) {
		if len(entries) == 0 {
			c.HasHints, err = ti.hints.hasPending(w.Part)
			return err
		}

		isOwner := ti.objects.placement.Load().Owns(ti.objects.self, w.Part)
		promise := &ti.acceptor.parts[w.Part].promise
		c.Gen = max(c.Gen, promise.Gen)
		for _, e := range entries {
			if isOwner && !promise.Whole && ti.objects.isPaxos(e.Key) {
				continue // the acceptor's state is incomplete until it has recovered
			}
			o, _, err := ti.objects.read(w.Part, e.Key)
			if err != nil {
				return err
			}
			// An expired value has the digest of its tombstone even before it is purged.
			hasSameTombstone := o.Deleted() && o.Digest() == e.Digest
			isAbsentOnNonOwner := !isOwner && len(o.Clock) == 0
			if hasSameTombstone || isAbsentOnNonOwner {
				c.Entries = append(c.Entries, e)
			}
		}

		return nil
	})
}

// PurgeTombstones returns the job that deletes those of the tombstones that are unchanged. If they
// include Paxos records, it raises the acceptor's purge generation to at least gen.
func PurgeTombstones(part ring.Partition, tombstones []Entry, gen uint64,
	done func(purged int)) *Work {
	run := func(r *Replica, w *Work) error { return r.tombstones.purge(w, gen) }
	w := newJob(JobPurgeTombstones, run, nil)
	w.done = func(error) { done(len(w.Result.Entries)) }
	return w.on(part, tombstones)
}

// purge lists the tombstones that it deletes in w.Result.Entries.
func (ti *tombstoneIndex) purge(w *Work, gen uint64) error {
	return ti.objects.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		// Nothing is purged while a backup takes its checkpoints; see Replica.PauseCommits.
		if ti.acceptor.isPaused.Load() {
			return nil // like a lost request, which a later collection repeats
		}

		var deleted []Entry
		var changes []change
		state := &ti.acceptor.parts[w.Part]
		promise := state.promise

		hasRecords := false
		for _, e := range entries {
			hasRecords = hasRecords || ti.objects.isPaxos(e.Key)
			old, _, err := ti.objects.read(w.Part, e.Key)
			if err != nil {
				return err
			}
			if len(old.Clock) == 0 || old.Digest() != e.Digest || !isPurgeable(e.Key, &old) {
				continue
			}
			if rec, isRecord := cas.RecordOf(old); isRecord && ti.objects.isPaxos(e.Key) {
				promise.NotePurge(&rec)
			}
			b.Delete(DataKey(w.Part, e.Key))
			ti.objects.updateIndexes(b, w.Part, e.Key, &old, &version.Object{})
			deleted = append(deleted, e)
			changes = append(changes, change{key: e.Key, old: old})
		}

		// The purge generation advances even if nothing was deleted, because other owners may
		// purge keys that were overwritten here.
		if hasRecords {
			promise.Gen = max(promise.Gen, gen)
			ti.acceptor.putPromise(b, w.Part, &promise)
		}
		if b.Len() == 0 {
			return nil
		}

		ti.trees.stage(b, w.Part, changes)
		if invariants.Enabled {
			assertOnlyDeletions(changes)
			ti.trees.assertStaged(b, w.Part, changes)
		}
		err := applyMetadata(ti.objects.store, b)
		if IsVisible(err) {
			ti.trees.commit(w.Part, changes, w.WallMillis)
			state.set(promise)
		}
		if err == nil {
			w.Result.Entries = append(w.Result.Entries, deleted...)
		}
		return err
	})
}
