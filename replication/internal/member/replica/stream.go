package replica

import (
	"encoding/binary"
	"errors"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// A stream copies a partition from a sender to a receiver, which may already have a part of it. For
// one key range after another, the receiver hashes the objects that it has (HashObjects), and
// the sender reads the objects whose hashes are not in that list (ReadMissing). This file has
// those reads. See streamreceive.go for the writes.
//
// Both reads take their range from Work.Lower and Work.Upper, and their other parameters from a
// [StreamStep] (streamstep.go), whose Selection says which objects the stream delivers:
//
//   - The flag WithRecords includes the Paxos records of linearizable keys, and NoObjects excludes
//     all other objects.
//   - Each leaf of the partition's Merkle tree covers some of its keys. Complete lists the leaves
//     whose objects the receiver already has, and the stream skips those.
//   - With the flag OnlyLeaves, the sender responds with its leaves instead of objects, so that the
//     receiver can compare them with its own.
//
// Paxos records travel with the sender's promise, its Paxos state for the partition. The promise
// includes the purge generation, a number that each purge of tombstones raises. See
// acceptorrecovery.go for how the receiver uses them.

const (
	// HashBytes is the size of an object's hash in a list.
	HashBytes = 8
	// MaxHashes and maxHashReadBytes limit the objects that are read for one list of hashes. The
	// first list of a partition that should be almost empty is limited to FirstHashes.
	MaxHashes        = 8 << 10
	FirstHashes      = 32
	maxHashReadBytes = 8 << 20
	// lockedObjects is the maximum number of objects that any work of this package processes per
	// acquisition of a partition's lock.
	lockedObjects = 32
)

// HashObjects returns the job that hashes up to limit selected objects, from the key lower on. It
// leaves the hashes in Work.Value, and the end of their range in Work.Upper.
func HashObjects(part ring.Partition, s Selection, lower []byte, limit int,
	done func(*Work)) *Work {
	w := newStreamJob(JobHashObjects, part, StreamStep{Selection: s}, (*Replica).hashObjects, done)
	w.Lower = lower
	w.Limit = limit
	return w
}

// hashObjects also builds the Merkle tree of a partition that is almost empty. That is cheap at
// this point, whereas a later build would have to read all the streamed objects again.
func (r *Replica) hashObjects(w *Work) error {
	if err := r.objects.hashObjects(w); err != nil {
		return err
	}

	// The partition is almost empty if a single list of hashes covers all of it. Result.Later means
	// that nothing was hashed, and that the receiver must try again later. With NoObjects, the list
	// has only Paxos records, and says nothing about the size. With hasRemote, a build might have
	// to read from an object store or a backup.
	hasHashedAll := !w.Result.Later && len(w.Lower) == 0 && w.Upper == nil
	if !hasHashedAll || StreamOf(w).Flags.Has(NoObjects) || r.objects.hasRemote {
		return nil
	}
	// Build the tree if there is none, unless the partition's replicas have changed since w began.
	if !r.objects.isStale(w) && r.Root(w.Part) == UnknownRoot {
		_ = r.buildTree(w, w.Part) // after an error, anti-entropy builds it
	}
	return nil
}

// hashObjects appends the hashes of the objects from w.Lower on to w.Value. It sets w.Upper to the
// end of the hashed range, which is nil at the end of the partition.
func (st *objectStore) hashObjects(w *Work) error {
	// The receiver requests no more data while its uploads are behind; see tiering.go.
	w.Result.Later = st.isTieringBacklogged()
	if w.Result.Later {
		return nil
	}

	s := StreamOf(w)
	var it StoreIter
	if w.Limit <= FirstHashes && !s.Flags.Has(NoObjects) {
		it = st.store.Iter(dataSpan(w.Part, w.Lower, nil)) // too few objects to read ahead
	} else {
		it = st.streamIter(w)
	}

	for ; it.Next(); w.yield() {
		key := it.Key()[DataHeadBytes:]
		object := it.Value()
		if len(w.Value) == w.Limit*HashBytes || w.Result.Read > maxHashReadBytes {
			w.Upper = append([]byte(nil), key...)
			break
		}
		w.Result.Read += len(object)
		if !st.selects(&s.Selection, key, object) {
			continue
		}
		sum := ring.EntryHash(key, version.DigestOf(object))
		w.Value = binary.LittleEndian.AppendUint64(w.Value, sum)
	}

	err := it.Close()
	// An unreachable object store does not fail the first request. That request also has the
	// receiver's Merkle root, and needs no hashes if the sender has the same root. Missing hashes
	// only make the sender send more.
	if len(w.Lower) == 0 && errors.Is(err, lsm.ErrTierAway) {
		return nil
	}
	return err
}

// streamIter returns an iterator that includes the selected objects in [w.Lower, w.Upper).
func (st *objectStore) streamIter(w *Work) StoreIter {
	if StreamOf(w).Flags.Has(NoObjects) {
		return st.records(w.Part, w.Lower, w.Upper)
	}
	return st.scanOnce(dataSpan(w.Part, w.Lower, w.Upper))
}

// selects reports whether an object belongs to a stream.
func (st *objectStore) selects(s *Selection, key, object []byte) bool {
	switch {
	case s.Complete != LeafSet{} && s.Complete.Has(ring.LeafOf(ring.KeyHash(key))):
		return false
	case st.isRecord(key, object):
		return s.Flags.Has(WithRecords)
	}
	return !s.Flags.Has(NoObjects)
}

// HashSet is a set of object hashes.
type HashSet map[uint64]struct{}

func (s HashSet) has(key, object []byte) bool {
	if len(s) == 0 {
		return false
	}
	_, has := s[ring.EntryHash(key, version.DigestOf(object))]
	return has
}

// DecodeHashes decodes a list of hashes that HashObjects produced. len(b) must be a multiple of
// HashBytes.
func DecodeHashes(b []byte) HashSet {
	set := make(HashSet, len(b)/HashBytes)
	for ; len(b) > 0; b = b[HashBytes:] {
		set[binary.LittleEndian.Uint64(b)] = struct{}{}
	}
	return set
}

// ReadMissing returns the job that reads a page of the objects in [lower, upper) that the receiver
// lacks, of at most about maxBytes. It leaves them in Result.Entries, and the end of the page in
// Work.After.
func ReadMissing(part ring.Partition, step StreamStep, lower, upper []byte, maxBytes int,
	done func(*Work)) *Work {
	run := func(r *Replica, w *Work) error { return r.objects.checkRead(w, r.readPage(w)) }
	w := newStreamJob(JobReadMissing, part, step, run, done)
	w.Lower = lower
	w.Upper = upper
	w.Limit = maxBytes
	return w
}

// readPage executes the request of a stream on the sender.
func (r *Replica) readPage(w *Work) error {
	s := StreamOf(w)
	// The header must have the promise from before the records were read, so it is read first. This
	// also raises the sender's purge generation to that of the receiver, s.Gen.
	s.Header.Promise = r.acceptor.promiseInGeneration(w.Part, s.Gen)
	tree, _ := r.Tree(w.Part)
	if tree != nil {
		s.Header.Keys = uint64(tree.Entries())
		s.IsEqual = len(w.Lower) == 0 && tree.Root() == s.Root
	}

	switch {
	case s.IsEqual: // the receiver lacks nothing
	case s.Flags.Has(OnlyLeaves):
		s.Header.Leaves = leavesExcept(tree, &s.Complete)
	default:
		if err := r.objects.missingPage(w); err != nil {
			return err
		}
	}

	// If tombstones were purged while the page was read, it may lack them, although its header has
	// the purge generation from before. Such a page must not be sent. With the argument 0,
	// promiseInGeneration only reads the current generation.
	if s.Flags.Has(WithRecords) &&
		r.acceptor.promiseInGeneration(w.Part, 0).Gen != s.Header.Promise.Gen {
		return ErrStale
	}
	return nil
}

// leavesExcept returns the leaves of a tree, in which those of the given set are empty.
func leavesExcept(tree *ring.Tree, except *LeafSet) []ring.LeafSum {
	if tree == nil {
		return nil
	}
	leaves := tree.Leaves()
	for i := range leaves {
		if except.Has(i) {
			leaves[i] = ring.LeafSum{}
		}
	}
	return leaves
}

// missingPage reads a page of the objects in [w.Lower, w.Upper) whose hashes are not in Sums. It
// sets w.After to the end of the page, which is w.Upper for the last page.
func (st *objectStore) missingPage(w *Work) error {
	w.After = w.Upper
	s := StreamOf(w)
	it := st.streamIter(w)
	size := 0
	mem := newPageBuffer(PageBytes)
	w.page = mem
	w.Result.Entries = mem.entries

	for ; it.Next(); w.yield() {
		key := it.Key()[DataHeadBytes:]
		object := it.Value()
		if w.Result.Read > maxHashReadBytes { // a short page shows progress to the receiver
			w.After = append([]byte(nil), key...)
			w.Result.More = true
			break
		}

		w.Result.Read += len(object)
		if !st.selects(&s.Selection, key, object) || s.Sums.has(key, object) {
			continue
		}
		if s.Flags.Has(OnlyDeletions) && !MayFreeSpace(key, object) {
			s.Header.Omitted++
			continue
		}

		n := len(key) + len(object) + MaxEntryOverhead
		size += n
		if size > min(PageBytes, w.Limit) && len(w.Result.Entries) > 0 {
			w.After = append([]byte(nil), key...)
			w.Result.More = true
			break
		}
		w.Result.Entries = append(w.Result.Entries,
			Entry{Part: w.Part, Key: mem.keep(key), Object: mem.keep(object), Remote: isRemote(it)})
	}
	mem.entries = w.Result.Entries
	return it.Close()
}

// MayFreeSpace reports whether storing an encoded object may delete data. A receiver that is short
// of disk space is sent only such objects. There are two kinds:
//
//   - An object that has a deletion.
//   - The commit record of a partition (see package cas), if it has no writes, but only floors. A
//     floor acts like a tombstone for all linearizable keys with a prefix; see package floor.
func MayFreeSpace(key, object []byte) bool {
	o, err := version.DecodeObject(object)
	if rec, _ := cas.RecordOf(o); rec.Exists() && cas.IsCommitKey(key) {
		_, writes, _ := floor.Cut(rec.Value)
		return len(writes) == 0
	}
	return err == nil && HasDeletion(&o)
}
