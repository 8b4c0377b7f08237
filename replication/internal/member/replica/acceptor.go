package replica

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// This file implements the storage of a Paxos acceptor for linearizable buckets; see package cas. A
// key's record is stored as an ordinary object. The promise is stored per partition:
//
//	'm' 'o' partition u16   disk u64, cas.AcceptorState
//
// Numbers are big endian. disk is the ID of the disk on which the promise was made. A store that
// was restored from a copy has lost its later promises, so it must not vote.
//
// The "promise" in this file is the whole cas.AcceptorState. Besides the promised round, it has the
// purge generation (Gen), and the flag Whole, which says that the acceptor has all its records and
// may vote. See acceptorrecovery.go for how an acceptor regains that flag.
var promisePrefix = []byte{MetaPrefix, 'o'}

// PromiseKey returns the storage key of the Paxos promise of a partition.
func PromiseKey(part ring.Partition) []byte {
	return binary.BigEndian.AppendUint16(slices.Clone(promisePrefix), uint16(part))
}

// acceptor is the node's Paxos acceptor for all partitions. It has no lock of its own: a promise
// changes together with the partition's records, under partition.mu.
type acceptor struct {
	objects *objectStore
	trees   *treeStore
	disk    uint64 // disk ID; fixed after Replica.SetDisk
	parts   [ring.Partitions]promiseState

	syncs    syncCounter
	isPaused atomic.Bool             // see Replica.PauseCommits
	recency  atomic.Pointer[Recency] // tracks the use of keys for evictions; see floorwork.go
}

// promiseState is the in-memory Paxos state of a partition. promise is guarded by partition.mu. The
// atomic fields mirror it for the event loop, which must not take that lock.
type promiseState struct {
	promise  cas.AcceptorState
	disk     uint64        // ID of the disk on which the promise was made
	promised atomic.Uint64 // promise.Promised
	leader   atomic.Uint64 // promise.Leader
	synced   atomic.Uint64 // the last round whose promise is known to be durable
	gen      atomic.Uint64 // promise.Gen
	canVote  atomic.Bool
	commit   atomic.Uint64 // state of the stored commit record; see noteCommit
	accepts  atomic.Uint32 // see Replica.AcceptCount

	syncedGen atomic.Uint64 // the last purge generation that is known to be durable

	// isStoredWhole reports whether the last promise that was written allows voting, which is its
	// field Whole; see Replica.EnableVoting. It is guarded by partition.mu.
	isStoredWhole bool

	// These are for stamps, and are guarded by partition.mu too.
	commitAt   cas.At  // position of the commit record
	committing leafSet // see leavesChangedBy
	unsynced   unsyncedLeaves
}

// set replaces the promise in memory, and its atomic mirrors. The caller holds partition.mu.
func (s *promiseState) set(p cas.AcceptorState) {
	s.promise = p
	s.promised.Store(p.Promised)
	s.leader.Store(uint64(p.Leader))
	s.gen.Store(p.Gen)
	s.canVote.Store(p.Whole)
}

// update calls set if the promise has changed. Most requests do not change it.
func (s *promiseState) update(p cas.AcceptorState) {
	if p != s.promise {
		s.set(p)
	}
}

// markDurable notes that a promise and a purge generation are durable.
func (s *promiseState) markDurable(round, gen uint64) {
	raiseTo(&s.synced, round)
	raiseTo(&s.syncedGen, gen)
}

// raiseTo atomically sets v to n, unless v is greater.
func raiseTo(v *atomic.Uint64, n uint64) {
	for last := v.Load(); last < n && !v.CompareAndSwap(last, n); {
		last = v.Load()
	}
}

// load loads the promises of earlier incarnations, which are durable.
func (a *acceptor) load() error {
	it := a.objects.store.Iter(promisePrefix, PrefixEnd(promisePrefix))
	for it.Next() {
		key := it.Key()[len(promisePrefix):]
		b := it.Value()
		if len(key) != 2 || len(b) < DiskIDBytes ||
			binary.BigEndian.Uint16(key) >= ring.Partitions {
			corrupt := errors.New("the Paxos promises stored on this node are corrupt")
			return errors.Join(corrupt, it.Close())
		}

		p, err := cas.DecodeAcceptorState(b[DiskIDBytes:])
		if err != nil {
			return errors.Join(err, it.Close())
		}

		s := &a.parts[binary.BigEndian.Uint16(key)]
		s.disk = binary.BigEndian.Uint64(b)
		s.set(p)
		s.markDurable(p.Promised, p.Gen)
	}

	return it.Close()
}

// SetDisk sets the disk ID, and disables voting in partitions whose promise was made on another
// disk. It must be called before any Work.
func (r *Replica) SetDisk(disk uint64) {
	r.acceptor.disk = disk
	for part := range r.objects.parts {
		if s := &r.acceptor.parts[part]; s.disk != disk {
			s.disk = disk
			s.promise.Whole = false
			s.set(s.promise)
		}
	}
}

// SkipRounds raises each promise that was made on another disk to the round that after returns for
// it; see cas.RoundAfterRestore. A partition without a promise counts only if isCopy is set. The
// recovery of the acceptor makes the round durable, together with the new disk ID, and passes it to
// the other owners. SkipRounds must precede SetDisk.
func (r *Replica) SkipRounds(disk uint64, isCopy bool, after func(round uint64) uint64) error {
	for part := range r.objects.parts {
		if s := &r.acceptor.parts[part]; s.disk != disk && (s.disk != 0 || isCopy) {
			if err := cas.CheckRestore(s.promise.Promised); err != nil {
				return err
			}
			s.promise.Promised = after(s.promise.Promised)
			s.promise.Leader = 0
			s.set(s.promise)
		}
	}
	return nil
}

// putPromise adds the record of a partition's promise to b.
func (a *acceptor) putPromise(b *lsm.Batch, part ring.Partition, p *cas.AcceptorState) {
	a.parts[part].isStoredWhole = p.Whole
	b.Put(PromiseKey(part), p.AppendTo(binary.BigEndian.AppendUint64(nil, a.disk)))
}

// RecordOf decodes the Paxos record in the object of key. It returns the zero Record for a deleted
// legacy object.
func RecordOf(o version.Object, key []byte) (cas.Record, error) {
	rec, ok := cas.RecordOf(o)
	if !ok && !(IsLegacy(key, o) && o.Deleted()) {
		return rec, &version.ObjectError{Reason: fmt.Sprintf("key %q does not hold a record of a "+
			"linearizable bucket", key)}
	}
	return rec, nil
}

// respond handles a request of the partition leader. A promise or an accepted record must be
// durable before the response is sent. A response that reports earlier records needs a sync only
// while the promise of its round, or the purge generation, is not yet durable.
func (a *acceptor) respond(w *Work) (sync bool, err error) {
	p, err := a.objects.lockFor(w)
	if err != nil {
		return false, err
	}
	defer p.mu.Unlock()

	UseScratch(w)
	defer ReleaseScratch(w)

	q := w.Question
	m := &w.Question.Request
	state := &a.parts[w.Part]
	if m.Kind == cas.Accept && m.Round >= state.promise.Promised {
		state.accepts.Add(1)
	}

	// A backup briefly pauses commit records, and the leader resends them; see commitpause.go.
	q.IsDeferred = a.defers(m)
	if q.IsDeferred {
		return false, nil
	}

	// Read the stored record, if the request concerns a key.
	c := change{key: w.Key}
	var have cas.Record
	if len(w.Key) > 0 {
		if !a.objects.isPaxos(w.Key) {
			return false, ErrBucketClosed // the request predates a change of the bucket's rule
		}

		if err = a.readRecord(w, &c); err == nil {
			have, err = RecordOf(c.old, w.Key)
			// A legacy object is a client's data under the key of a commit record; see
			// legacyobject.go. It must not be overwritten, but must not keep a leader from taking
			// over the partition either.
			if IsLegacy(w.Key, c.old) && m.Kind != cas.Accept {
				err = nil
			}
		}

		if err != nil {
			return false, err
		}
	}

	if cas.IsCommitKey(w.Key) {
		state.noteCommit(&have)
		if err := a.objects.checkCommit(w.Key, &m.Record); err != nil {
			return false, err
		}
	}

	// Apply the rules of Paxos to a copy of the promise, which is adopted once it may be stored.
	promise := state.promise
	// isBinding means that the response is a promise or a vote, on which the leader will rely.
	response, next, isBinding := promise.Respond(m, have)
	if next.At != have.At {
		// Decoding places the object in the Scratch; next.Object() would escape to the heap.
		object := next.Object()
		c.object = object.AppendTo(w.scratch.alloc(object.MaxEncodedBytes()))
		c.next, err = w.scratch.arena().DecodeObject(c.object)
		if err != nil {
			return false, err
		}
	}

	// A new promise or vote always needs a sync. A response that only reports earlier votes needs
	// one unless its round and the purge generation are known to be durable. The generation
	// matters because it becomes the revision of absent keys, and a Learn or a repair may have
	// raised it only in memory.
	isGenUnsynced := state.syncedGen.Load() < promise.Gen
	isUnsynced := isGenUnsynced || state.synced.Load() < m.Round
	reportsVotes := m.Kind.ReportsVotes() && response.Verdict == cas.Done
	needsSync := isBinding || (isUnsynced && reportsVotes)
	storesPromise := needsSync && (isGenUnsynced || promise != state.promise)
	if storesPromise || c.object != nil {
		// After lsm.ErrInDoubt the write is visible although it may not be durable. The state in
		// memory must follow it, so that error is returned only at the end.
		if err = a.store(w, &c, promise, storesPromise); !IsVisible(err) {
			return false, err
		}
	}

	state.update(promise) // a promise that may be in the store is binding

	// A Compare asks for the Merkle root, from which the leader learns whether its own replica has
	// the same records as a majority.
	if m.Kind == cas.Compare {
		response.Root = a.trees.parts[w.Part].currentRoot()
		if response.Root == UnknownRoot {
			response.Verdict = cas.Failed
		}
	}

	// A recovering acceptor has the other owners close a round before it copies their records; see
	// cas.Closed. The response tells it whether this replica has ever stored or purged any.
	if m.Leader == cas.Closed {
		q.IsUnused = promise.Gen == 0 && a.trees.parts[w.Part].isUnused
	}

	response.Record.Value = q.keep(response.Record.Value) // the Scratch is released on return
	q.Response = response
	q.NeedsSync = needsSync
	return q.NeedsSync, err
}

// store atomically writes c.object, unless it is nil, and the promise, if storesPromise is set. The
// caller holds the partition's lock.
func (a *acceptor) store(w *Work, c *change, promise cas.AcceptorState,
	storesPromise bool) (err error) {
	b := writeBatches.Get().(*lsm.Batch)
	b.Reset()
	if storesPromise {
		a.putPromise(b, w.Part, &promise)
	}

	if c.object == nil {
		// A promise alone adds no data, so a full disk accepts it; see disk.go.
		b.AllowWhenFull()
		err = a.objects.applyFor(w, b)
	} else {
		name := AppendDataKey(w.scratch.alloc(DataHeadBytes+len(w.Key)), w.Part, w.Key)
		b.Put(name, c.object)
		// updateIndexes counts the tombstones that do not fit in their index. A write that will be
		// repeated must not count them twice; see tombstonespace.go.
		overflow := &a.objects.parts[w.Part].overflow
		omitted := overflow.omitted.Load()
		a.objects.updateIndexes(b, w.Part, w.Key, &c.old, &c.next)
		err = a.apply(w, b, []change{*c}, promise)
		overflow.rollBack(omitted, err)
		a.noteAccepted(w.Part, w.Question.Request.Record.At) // informs a.recency
	}

	// A large batch is not recycled, so that the pool does not retain its memory.
	if b.Bytes() <= MaxInlineBytes {
		writeBatches.Put(b)
	}
	return err
}

// apply applies b, which holds the changes and the promise. The promise is binding as soon as it
// may be in the store, so it is also adopted after ErrInDoubt. The caller holds the partition's
// lock.
func (a *acceptor) apply(w *Work, b *lsm.Batch, changes []change, promise cas.AcceptorState) error {
	if err := a.objects.admit(w, b, changes); err != nil {
		return err
	}

	a.trees.stage(b, w.Part, changes)
	floors := a.objects.floorsOf(w.Part).afterChanges(changes)
	a.objects.stageFloors(b, w.Part, floors)
	if invariants.Enabled {
		a.trees.assertStaged(b, w.Part, changes)
	}
	err := a.objects.applyChanges(w, b, changes)
	if IsVisible(err) {
		a.objects.parts[w.Part].floors.Store(floors)
		a.parts[w.Part].update(promise)
		a.objects.countWrites(w, len(changes))
		a.trees.commit(w.Part, changes, w.WallMillis)
		for i := range changes {
			if c := &changes[i]; cas.IsCommitKey(c.key) {
				rec, _ := cas.RecordOf(c.next)
				a.parts[w.Part].noteCommit(&rec)
			} else if len(c.next.Clock) > 0 { // a deleted record was a tombstone, or below a floor
				a.parts[w.Part].unsynced.add(c.key, &a.syncs)
			}
		}
	}

	return err
}
