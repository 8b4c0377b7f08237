package replica

import (
	"encoding/binary"
	"errors"

	"kvd/lsm"
	"kvd/replication/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file is the storage side of partition streaming. The receiver hashes the objects that it
// has, the sender reads the objects whose hashes are not in that list, and the receiver merges
// them.

const (
	HashBytes = 8
	// MaxHashes and maxHashReadBytes limit the objects that are read for one list of hashes. The
	// first list of a partition that should be almost empty is limited to FirstHashes. Any other
	// first list is empty, because equal Merkle roots often show that there is nothing to send.
	MaxHashes        = 8 << 10
	FirstHashes      = 32
	maxHashReadBytes = 8 << 20
	// lockedObjects is the maximum number of objects processed per acquisition of a partition's
	// lock.
	lockedObjects = 32
)

// hashObjects executes a WorkSums. If the partition is almost empty, it also builds its Merkle
// tree, which would otherwise read all streamed objects again.
func (r *Replica) hashObjects(w *Work) error {
	err := r.objects.hashObjects(w)
	if err == nil && !w.Result.Later && len(w.Lower) == 0 && w.Upper == nil &&
		!r.objects.hasRemote && !r.objects.isStale(w) && r.Root(w.Part) == UnknownRoot {
		_ = r.buildTree(w, w.Part) // after an error, anti-entropy builds it
	}
	return err
}

// hashObjects appends the hashes of the objects from w.Lower on to w.Value. It sets w.Upper to the
// end of the hashed range, which is nil at the end of the partition.
func (st *objectStore) hashObjects(w *Work) error {
	if w.Result.Later = st.isTieringBacklogged(); w.Result.Later {
		return nil
	}
	iterate := st.scanOnce
	if w.Limit <= FirstHashes {
		iterate = st.store.Iter // too few objects to read ahead
	}
	it := iterate(dataSpan(w.Part, w.Lower, nil))
	for ; it.Next(); w.yield() {
		key, object := it.Key()[DataHeadBytes:], it.Value()
		w.Result.Read += len(object)
		if len(w.Value) == w.Limit*HashBytes || w.Result.Read > maxHashReadBytes {
			w.Upper = append([]byte(nil), key...)
			break
		}
		sum := ring.EntryHash(key, version.DigestOf(object))
		w.Value = binary.LittleEndian.AppendUint64(w.Value, sum)
	}
	err := it.Close()
	if len(w.Lower) == 0 && errors.Is(err, lsm.ErrTierAway) {
		return nil // the first request also has the root, which suffices if the roots match
	}
	return err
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

// DecodeHashes decodes a list of hashes that WorkSums produced. len(b) must be a multiple of
// HashBytes.
func DecodeHashes(b []byte) HashSet {
	set := make(HashSet, len(b)/HashBytes)
	for ; len(b) > 0; b = b[HashBytes:] {
		set[binary.LittleEndian.Uint64(b)] = struct{}{}
	}
	return set
}

// missingPage reads a page of the objects in [w.Lower, w.Upper) whose hashes are not in w.Sums. It
// sets w.After to the end of the page, which is w.Upper for the last page.
func (st *objectStore) missingPage(w *Work) error {
	w.After = w.Upper
	it := st.scanOnce(dataSpan(w.Part, w.Lower, w.Upper))
	size, mem := 0, newPageBuffer(PageBytes)
	w.page, w.Result.Entries = mem, mem.entries
	for ; it.Next(); w.yield() {
		key, object := it.Key()[DataHeadBytes:], it.Value()
		w.Result.Read += len(object)
		if w.Sums.has(key, object) || !rulesOf(st.policyOfEncoded(key, object)).streams {
			continue
		}
		n := len(key) + len(object) + MaxEntryOverhead
		if size += n; size > min(PageBytes, w.Limit) && len(w.Result.Entries) > 0 {
			w.After, w.Result.More = append([]byte(nil), key...), true
			break
		}
		w.Result.Entries = append(w.Result.Entries,
			Entry{Part: w.Part, Key: mem.keep(key), Object: mem.keep(object), Remote: isRemote(it)})
	}
	mem.entries = w.Result.Entries
	return it.Close()
}

// receivePage merges a page of streamed objects, a few per acquisition of the partition's lock. If
// it writes any, the partition's Merkle tree is not persisted until the next WorkKeepTree.
func (wr *writer) receivePage(w *Work) error {
	// An empty page has a marker too, because it may stand for deletions that have been purged.
	if err := wr.objects.markStreamed(w.WallMillis, w); err != nil {
		return err
	}
	var b lsm.Batch
	for rest := w.Entries; len(rest) > 0; w.yield() {
		taken, err := wr.receiveChunk(w, &b, rest)
		if err != nil {
			return err
		}
		rest = rest[taken:]
	}
	wr.objects.markCold(w.Part, w.Cold)
	return nil
}

// receiveChunk merges a prefix of entries in one batch, and returns its length.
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
	size, changes := 0, make([]change, 0, lockedObjects)
	for ; taken < len(entries) && size < PageBytes; taken++ {
		e := entries[taken]
		policy := wr.objects.policyOfEncoded(e.Key, e.Object)
		if !rulesOf(policy).streams {
			continue
		}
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
		if cas.IsCommitKey(e.Key) && !mergesAsLegacy(e.Key, old, theirs) {
			continue
		}
		next := version.Merge(old, theirs, policy)
		digests := [2]uint64{old.Digest(), next.Digest()}
		switch {
		case !next.Fits():
			return 0, wire.ErrTooManySiblings
		case len(old.Clock) == 0: // new key: store the received encoding
		case digests[0] == digests[1]:
			continue
		default:
			e.Object = next.AppendTo(nil)
		}
		size += len(e.Key) + len(e.Object)
		changes = append(changes,
			change{key: e.Key, policy: policy, old: old, next: next, object: e.Object,
				digests: digests})
	}
	if len(changes) > 0 {
		// A chunk for which there is no room must not cost the stored tree.
		if err := wr.objects.admit(w, b, changes); err != nil {
			return 0, err
		}
		if err := wr.trees.unpersist(w.Part); err != nil {
			return 0, err
		}
	}
	return taken, wr.writeLocked(w, b, changes)
}
