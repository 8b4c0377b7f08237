package replica

import (
	"errors"
	"slices"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A stream sends the objects of a partition from one node to another in pages, for a move or a
// repair; see stream.go. This file stores the pages that arrive. Ordinary objects are merged with
// the stored ones, and Paxos records go to the acceptor.
//
// A receiver that stores a partition in bulk, as in a move, sets StreamStep.Source to the sender's
// disk. Only such a stream is said to have a source. The journal of the change feed then gets one
// marker instead of an entry for each key, and the Merkle tree is stored once at the end instead of
// a leaf with each object.

// MergePage returns the synced job that stores a page of a stream; see Work.KeepPage. If a page
// with a source changes anything, the partition's Merkle tree is not persisted until PersistTree.
func MergePage(part ring.Partition, step StreamStep, done func(*Work)) *Work {
	return newStreamJob(JobMergePage, part, step, (*Replica).receivePage, done).synced()
}

func (r *Replica) receivePage(w *Work) error {
	// An empty page gets a journal marker too, because the sender may have deleted keys and purged
	// their tombstones.
	if err := r.objects.markStreamed(w.WallMillis, w); err != nil {
		return err
	}
	w.isRepair = StreamOf(w).Flags.Has(ForRepair)
	err := r.receiveEntries(w, w.Entries)
	if w.isRepair && isRefusalOfObject(w, err) {
		err = r.receiveEach(w)
	}
	if err == nil {
		// What was remote on the sender becomes remote here.
		r.objects.markCold(w.Part, w.stream.Cold)
	}
	return err
}

// receiveEach stores the objects of a page one by one, so that one that is refused does not keep a
// repair from the rest of the partition.
func (r *Replica) receiveEach(w *Work) error {
	for entry := range slices.Chunk(w.Entries, 1) {
		switch err := r.receiveEntries(w, entry); {
		case isRefusalOfObject(w, err):
			w.stream.IsIncomplete = true
		case err != nil:
			return err
		}
	}
	return nil
}

// isRefusalOfObject reports whether err concerns a single object, so that the other objects of the
// page may still be stored.
func isRefusalOfObject(w *Work, err error) bool {
	// A node that is short of space refuses new values. In a stream of deletions, that affects only
	// the objects that also carry a value.
	if err == errLowSpace {
		return w.stream.Flags.Has(OnlyDeletions)
	}
	_, isMalformed := errors.AsType[*version.ObjectError](err)
	return isMalformed || err == wire.ErrTooManySiblings || err == ErrBucketClosed
}

// receiveEntries passes the Paxos records among the entries to the acceptor, and merges the others.
func (r *Replica) receiveEntries(w *Work, entries []Entry) error {
	var b lsm.Batch
	var records []Entry
	for _, e := range entries {
		if r.objects.isRecord(e.Key, e.Object) {
			records = append(records, e)
		}
	}

	// Merge the ordinary objects in chunks. The loop is skipped if the page has only records.
	for rest := entries; len(rest) > 0 && len(records) < len(entries); w.yield() {
		taken, err := r.writer.receiveChunk(w, &b, rest)
		if err != nil {
			return err
		}
		rest = rest[taken:]
	}
	return r.acceptor.receiveStreamed(w, records)
}

// receiveChunk merges a prefix of entries in one batch, and returns its length. It skips records.
func (wr *writer) receiveChunk(w *Work, b *lsm.Batch, entries []Entry) (taken int, err error) {
	entries = entries[:min(len(entries), lockedObjects)]
	if err := wr.objects.prefetchAllRemote(w.Part, entries); err != nil {
		return 0, err
	}

	p := wr.objects.lock(w.Part)
	defer p.mu.Unlock()

	if wr.objects.isStale(w) {
		return 0, ErrStale
	}

	size := 0
	changes := make([]change, 0, lockedObjects)
	for ; taken < len(entries) && size < PageBytes; taken++ {
		e := entries[taken]
		if wr.objects.isRecord(e.Key, e.Object) {
			continue
		}

		policy := wr.objects.policyOfEncoded(e.Key, e.Object)
		if !rulesOf(policy).merges {
			return 0, ErrBucketClosed
		}

		theirs, err := version.DecodeObject(e.Object)
		if err != nil {
			return 0, err
		}

		old, _, err := wr.objects.read(w.Part, e.Key)
		if err != nil {
			return 0, err
		}
		// A client of an older release may have stored a value, a legacy object, under the key of
		// the partition's commit record. The two are never merged; see legacyobject.go.
		if cas.IsCommitKey(e.Key) && !mergesAsLegacy(e.Key, old, theirs) {
			continue
		}

		next := version.Merge(old, theirs, policy)
		digests := [2]uint64{old.Digest(), next.Digest()}
		switch {
		case !next.Fits():
			return 0, wire.ErrTooManySiblings
		case len(old.Clock) == 0: // new key: store the received encoding
		case digests[0] == digests[1]: // the merge changes nothing
			continue
		default:
			e.Object = next.AppendTo(nil)
		}

		size += len(e.Key) + len(e.Object)
		changes = append(changes,
			change{key: e.Key, policy: policy, old: old, next: next, object: e.Object,
				digests: digests})
	}

	if len(changes) > 0 && w.hasSource() {
		// Space is checked first, so that a refused chunk leaves the persisted tree in place.
		if err := wr.objects.admit(w, b, changes); err != nil {
			return 0, err
		}
		if err := wr.trees.unpersist(w.Part); err != nil {
			return 0, err
		}
	}
	return taken, wr.writeLocked(w, b, changes)
}
