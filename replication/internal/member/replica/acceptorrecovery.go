package replica

import (
	"bytes"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Paxos records are not copied like other objects, for two reasons. A record from another owner is
// not a vote of this acceptor. And its key may have been deleted and purged here in the meantime.
// Streams and hints therefore carry the sender's purge generation, a number of the partition that
// each purge of tombstones raises. An acceptor keeps its generation in its promise
// (cas.AcceptorState), the Paxos state of the partition. Records arrive in two ways:
//
//   - Recovery (receiveRecords). An acceptor that has lost its disk, or is about to become an
//     owner, does not vote yet. It receives the records of other owners together with their
//     promises, and then stores that it may vote.
//   - Repair (RepairRecords). An acceptor that votes receives records that it has missed.
//
// An acceptor votes only while the flag Whole of its promise is set. At the start of a recovery,
// the other owners close a round: they promise it to no proposer, so that no earlier round can
// still choose a record; see cas.Closed. The acceptor deletes its own records (dropRecords),
// receives theirs (receiveRecords), stores the flag (completeRecovery), and votes once that is
// durable (EnableVoting).
//
// The position of a record (cas.At) is the round in which it was proposed, and its sequence number
// within that round. Of two records of a key, the one with the higher position is the later.

// promiseInGeneration returns the promise of a partition, after raising its purge generation to at
// least gen.
func (a *acceptor) promiseInGeneration(part ring.Partition, gen uint64) cas.AcceptorState {
	p := a.objects.lock(part)
	defer p.mu.Unlock()
	promise := a.parts[part].promise
	promise.Gen = max(promise.Gen, gen)
	a.parts[part].update(promise)
	return promise
}

// receiveStreamed applies the records of a page, unless its stream excludes them.
// If a repair rejects records because of the purge generation, the stream is marked as incomplete.
func (a *acceptor) receiveStreamed(page *Work, records []Entry) error {
	s := page.stream
	w := *page
	w.Entries = records

	switch {
	case !s.Flags.Has(WithRecords):
		return nil
	case !s.Flags.Has(ForRepair):
		w.Job = JobRecoverRecords
		return a.receiveRecords(&w, s.Header.Promise)
	case len(records) == 0 || !s.Header.Promise.Whole: // only a voting sender has valid records
		return nil
	}

	w.Job = JobRepairRecords
	laterGen, err := a.repairRecords(&w, s.Header.Promise.Gen)
	s.IsIncomplete = s.IsIncomplete || laterGen > 0
	return err
}

// receiveRecords applies another owner's records, and its promise, to an acceptor that is
// recovering or is about to become an owner.
func (a *acceptor) receiveRecords(w *Work, theirs cas.AcceptorState) error {
	return a.objects.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		state := &a.parts[w.Part]
		if a.objects.isStale(w) {
			return ErrStale
		}

		// This acceptor has not voted for the received records, so they must not count as its
		// votes. last is their highest position. MergeFrom notes its round in promise.Copied, which
		// marks the records up to that round as copies.
		last := cas.At(0)
		changes, err := a.mergeRecords(w, b, entries, func(rec *cas.Record, have cas.At) bool {
			last = max(last, rec.At)
			return rec.At > have
		})
		if err != nil {
			return err
		}

		if len(changes) > 0 {
			// Space is checked first, so that a refused chunk leaves the persisted tree in place.
			if err := a.objects.admit(w, b, changes); err != nil {
				return err
			}
			// A bulk write stores the Merkle tree once at its end, instead of a leaf per record.
			if err := a.trees.unpersist(w.Part); err != nil {
				return err
			}
		}

		promise := state.promise
		promise.MergeFrom(theirs, last)
		a.putPromise(b, w.Part, &promise)
		return a.apply(w, b, changes, promise)
	})
}

// RepairRecords returns the job that applies records received through repair, from a sender with
// the purge generation gen. A sender that is behind may have records that were deleted and purged
// here. It takes three steps to resolve that:
//
//  1. The receiver rejects such records, and passes its own generation to done as laterGen.
//  2. The sender gets that generation as a transfer without records, and adopts it. That is the
//     case in which entries is empty.
//  3. The sender sends its records again, with the new generation.
func RepairRecords(part ring.Partition, entries []Entry, gen uint64,
	done func(laterGen uint64, err error)) *Work {
	var laterGen uint64
	run := func(r *Replica, w *Work) (err error) {
		laterGen, err = r.acceptor.repairRecords(w, gen)
		return err
	}
	return newJob(JobRepairRecords, run, func(err error) { done(laterGen, err) }).on(part, entries)
}

func (a *acceptor) repairRecords(w *Work, gen uint64) (laterGen uint64, err error) {
	err = a.objects.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		state := &a.parts[w.Part]
		if a.objects.isStale(w) {
			return ErrStale
		}

		promise := state.promise
		if !promise.Whole { // an acceptor that does not vote gets its records through recovery
			return nil
		}
		if len(entries) == 0 {
			promise.Gen = max(promise.Gen, gen)
			state.set(promise)
			return nil
		}

		// promise.Copy decides whether a record replaces the local one, and updates promise if so.
		changes, err := a.mergeRecords(w, b, entries, func(rec *cas.Record, have cas.At) bool {
			return promise.Copy(rec, gen, have)
		})
		if len(changes) < len(entries) && gen < promise.Gen {
			laterGen = promise.Gen
		}
		if err != nil || len(changes) == 0 {
			return err
		}
		a.putPromise(b, w.Part, &promise)
		return a.apply(w, b, changes, promise)
	})
	return laterGen, err
}

// mergeRecords adds received records to b. The callback decides for each whether it replaces the
// local record, whose position is the callback's second argument.
func (a *acceptor) mergeRecords(w *Work, b *lsm.Batch, entries []Entry,
	replaces func(rec *cas.Record, have cas.At) bool) (changes []change, err error) {
	for _, e := range entries {
		if !a.objects.isPaxos(e.Key) {
			return nil, ErrBucketClosed // one of the two nodes has an outdated bucket rule
		}

		theirs, err := version.DecodeObject(e.Object)
		if err != nil {
			return nil, err
		}

		rec, err := RecordOf(theirs, e.Key)
		if err != nil {
			return nil, err
		}

		// A record below a floor counts as deleted (see floor.go), so repair skips it. A new owner
		// stores it nevertheless. Watchers of the change feed learn of the deletion only when a
		// sweep removes the record, and the sender may drop the partition without such a sweep.
		if w.Job == JobRepairRecords && a.objects.floorsOf(w.Part).Covers(e.Key, uint64(rec.At)) {
			continue
		}

		old, _, err := a.objects.read(w.Part, e.Key)
		if err != nil {
			return nil, err
		}

		// A legacy object is an ordinary value that an older release has stored under the key that
		// is reserved for the commit record (legacyobject.go). It normally blocks that record. A
		// recovering acceptor overwrites it, because its disk may have been restored from before
		// that object was deleted.
		isObsolete := w.Job == JobRecoverRecords && IsLegacy(e.Key, old)
		have, err := RecordOf(old, e.Key)
		if err != nil && !isObsolete {
			return nil, err
		}

		if rec.At > have.At {
			if err := a.objects.checkCommit(e.Key, &rec); err != nil {
				return nil, err
			}
		}

		if !replaces(&rec, have.At) {
			continue
		}

		b.Put(DataKey(w.Part, e.Key), e.Object)
		a.objects.updateIndexes(b, w.Part, e.Key, &old, &theirs)
		changes = append(changes, change{key: e.Key, old: old, next: theirs})
	}

	return changes, nil
}

// DropRecords returns the job that deletes all Paxos records of a partition before its acceptor
// recovers. Records from a restored disk or from an unfinished recovery may have been deleted and
// purged on the other owners.
func DropRecords(part ring.Partition, done func(error)) *Work {
	run := func(r *Replica, w *Work) error { return r.acceptor.dropRecords(w) }
	return newJob(JobDropRecords, run, done).on(part, nil)
}

func (a *acceptor) dropRecords(w *Work) error {
	for {
		it := a.objects.records(w.Part, w.Lower, nil)
		w.Entries = w.Entries[:0]
		for size := 0; size < PageBytes && it.Next(); {
			if key := it.Key()[DataHeadBytes:]; a.objects.isRecord(key, it.Value()) {
				size += len(key) + MaxEntryOverhead
				w.Entries = append(w.Entries, Entry{Key: bytes.Clone(key)})
			}
		}

		if err := it.Close(); err != nil || len(w.Entries) == 0 {
			return err
		}
		if err := a.dropEntries(w); err != nil {
			return err
		}
		w.Lower = w.lastKey()
	}
}

// dropEntries deletes the records of the keys in w.Entries.
func (a *acceptor) dropEntries(w *Work) error {
	return a.objects.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		promise := a.parts[w.Part].promise
		if promise.Whole {
			return ErrStale // the acceptor votes, so it must keep its records
		}

		// The promise on disk may still have the flag Whole. Overwrite it in the batch that deletes
		// the records, so that the acceptor cannot vote without them after a restart.
		a.putPromise(b, w.Part, &promise)
		var changes []change
		for _, e := range entries {
			old, _, err := a.objects.read(w.Part, e.Key)
			if err != nil {
				return err
			}
			none := version.Object{}
			b.Delete(DataKey(w.Part, e.Key))
			a.objects.updateIndexes(b, w.Part, e.Key, &old, &none)
			changes = append(changes, change{key: e.Key, old: old, next: none})
		}
		return a.apply(w, b, changes, promise)
	})
}

// CompleteRecovery returns the synced job that stores that the acceptor may vote again. It has
// received everything that the other owners had when they closed the round.
func CompleteRecovery(part ring.Partition, round uint64, done func(error)) *Work {
	run := func(r *Replica, w *Work) error { return r.acceptor.completeRecovery(w, round) }
	return newJob(JobCompleteRecovery, run, done).on(part, nil).synced()
}

func (a *acceptor) completeRecovery(w *Work, round uint64) error {
	p := a.objects.lock(w.Part)
	defer p.mu.Unlock()
	if a.objects.isStale(w) {
		return ErrStale
	}
	promise := a.parts[w.Part].promise
	promise.Complete(round)
	var b lsm.Batch
	a.putPromise(&b, w.Part, &promise)
	return applyMetadata(a.objects.store, &b) // EnableVoting follows once this is durable
}

// EnableVoting lets the acceptor vote, after CompleteRecovery has become durable. In two cases
// it does nothing and returns false:
//
//   - The partition is locked. The holder of the lock may be waiting for the disk, and the caller
//     must not block.
//   - A later write of the promise has overwritten the stored flag. The acceptor would then
//     lose its right to vote at the next restart.
func (r *Replica) EnableVoting(part ring.Partition, round uint64) bool {
	p := &r.objects.parts[part]
	if !p.mu.TryLock() {
		return false
	}
	defer p.mu.Unlock()
	s := &r.acceptor.parts[part]
	if !s.isStoredWhole {
		return false
	}
	promise := s.promise
	promise.Complete(round)
	s.set(promise)
	return true
}

// startVoting enables voting in partitions that were newly assigned to this node, when the topology
// is stored. The node has never voted with their current owners, so it has no lost votes to make up
// for: it needs neither a closed round nor the CompleteRecovery that ends a recovery. See
// GainedPartitions in package linear.
func (a *acceptor) startVoting(parts []ring.Partition) error {
	for _, part := range parts {
		if err := a.startVotingIn(part); err != nil {
			return err
		}
	}
	return nil
}

func (a *acceptor) startVotingIn(part ring.Partition) error {
	p := a.objects.lock(part)
	defer p.mu.Unlock()
	promise := a.parts[part].promise
	if promise.Whole {
		return nil
	}
	promise.Whole = true
	var b lsm.Batch
	a.putPromise(&b, part, &promise)
	err := applyMetadata(a.objects.store, &b)
	if err == nil {
		a.parts[part].set(promise)
	}
	return err
}
