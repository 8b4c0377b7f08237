package replica

import (
	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// A transaction on several keys is committed by one Paxos record that lists its writes: the commit
// record of the partition; see package cas. The leader then applies the writes to their keys, and
// clears the record. The record also holds the partition's floors, which delete all records with a
// prefix up to some position, for an eviction or a flush; see floor.go.
//
// It is stored like the record of any linearizable key, under cas.CommitKey, and repair and
// recovery copy it in the same way. It belongs to no bucket, is hidden from scans and counts, and
// its tombstone is never purged.

// Values of promiseState.commit. Any other value is the version of a commit record that a
// leader has yet to replace.
const (
	commitUnread  = 0 // the acceptor has not read the record yet
	commitAbsent  = 1
	commitCleared = 2 // see isCleared
)

// noteCommit updates s.commit from the stored commit record. The caller holds the partition's lock.
func (s *promiseState) noteCommit(r *cas.Record) {
	if r.At != s.commitAt {
		s.commitAt, s.committing = r.At, leavesChangedBy(r)
	}
	switch {
	case r.At == 0:
		s.commit.Store(commitAbsent)
	case isCleared(r):
		s.commit.Store(commitCleared)
	default:
		s.commit.Store(uint64(r.Version))
	}
}

// isCleared reports whether a commit record leaves nothing for a leader to complete: it has no
// writes, intents or marks, and no floors that are proposed but not yet known to be chosen.
func isCleared(r *cas.Record) bool {
	floors, writes, _ := floor.Cut(r.Value)
	return r.Deleted || (floors.IsChosen && len(writes) == 0)
}

// PendingCommit returns the version of a partition's commit record, or 0 if it is cleared or
// absent. isKnown is false until the acceptor has read or written the record in this incarnation.
func (r *Replica) PendingCommit(part ring.Partition) (version cas.At, isKnown bool) {
	state := r.acceptor.parts[part].commit.Load()
	if state <= commitCleared {
		return 0, state != commitUnread
	}
	return cas.At(state), true
}

// AcceptCount returns a number that changes whenever the partition's current leader sends an
// Accept, even one that the acceptor cannot store.
func (r *Replica) AcceptCount(part ring.Partition) uint32 {
	return r.acceptor.parts[part].accepts.Load()
}

// respondWithStubs is respond, except that it first tries the stub of a commit record that has
// moved to an object store such as S3. A stub is a local copy of an object without its values; see
// stub.go. Every change of leader reads the commit record, and must not depend on the object store.
// The stub suffices if the record is a tombstone. Otherwise the request is repeated with the full
// record.
func (a *acceptor) respondWithStubs(w *Work) (sync bool, err error) {
	if cas.IsCommitKey(w.Key) && a.objects.mayUseStubs(w) {
		w.useStubs = true
		sync, err = a.respond(w)
		w.useStubs = false
		if err != errNeedsValues {
			return sync, err
		}
	}
	return a.respond(w)
}

// readRecord sets c.old to the stored object of w.Key. If w uses stubs and finds the stub of
// anything but a tombstone, it fails with errNeedsValues.
func (a *acceptor) readRecord(w *Work, c *change) (err error) {
	if !w.useStubs {
		c.old, c.stored, err = a.objects.readFor(w, w.Key)
		return err
	}
	if err = a.objects.readStub(w.Part, c); err == nil && c.stub != nil && !c.old.Deleted() {
		return errNeedsValues
	}
	return err
}

// readClearedCommit reads a commit record from its stub, and reports false unless that is a
// tombstone. Every scan reads the record, and a scan of local keys must not need the object store.
func (st *objectStore) readClearedCommit(w *Work) bool {
	c := change{key: w.Key}
	if st.readStub(w.Part, &c) != nil || c.stub == nil || !c.old.Deleted() {
		return false
	}
	w.Result.Object = c.old
	w.Result.Encoded = c.old.AppendTo(nil)
	w.Result.Digest = c.stub.Digest
	return true
}

// isPurgeable reports whether o is a tombstone that garbage collection may remove.
func isPurgeable(key []byte, o *version.Object) bool {
	return o.Deleted() && !cas.IsCommitKey(key)
}

// checkCommit refuses a commit record that writes to a bucket that is not linearizable. Such a
// write could never be applied. It would also escape the check that a bucket is empty, which
// follows the closing of the bucket for a change of its rule.
func (st *objectStore) checkCommit(key []byte, r *cas.Record) error {
	if !cas.IsCommitKey(key) {
		return nil
	}
	commit, err := cas.DecodeCommit(r.Value)
	for _, w := range commit.Writes() {
		if !st.isPaxos(w.Key) {
			return ErrBucketClosed
		}
	}
	return err
}

// committedKeys returns the keys of a bucket that the stored commit record of a partition writes.
func (st *objectStore) committedKeys(bucket string, part ring.Partition) (keys [][]byte, _ error) {
	o, _, err := st.read(part, cas.CommitKey(part))
	if err != nil {
		return nil, err
	}
	rec, _ := cas.RecordOf(o)
	commit, err := cas.DecodeCommit(rec.Value)
	for _, e := range commit.Writes() {
		if string(ring.BucketOf(e.Key)) == bucket {
			keys = append(keys, e.Key)
		}
	}
	return keys, err
}
