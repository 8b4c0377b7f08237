package replication

import (
	"encoding/binary"
	"errors"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// What a replica does for pull.go: say what it has of a partition, find what another one lacks, and
// take that in.

const (
	sumBytes = 8
	// sumsMost and sumsReadBytes bound what is looked at for one list of hashes, sumsFirst for the
	// first one: often the roots of the trees say that there is nothing to send.
	sumsMost      = 8 << 10
	sumsFirst     = 32
	sumsReadBytes = 8 << 20
	// lockedObjects are taken in or dropped while writes of the partition wait, fewer when they are
	// large.
	lockedObjects = 32
)

// sums lists the hashes of the objects from Lower on. Upper is where the list ends, nil at the end
// of the partition.
func (r *Replica) sums(w *Work) error {
	if w.Result.Later = r.isBehindMarks(); w.Result.Later {
		return nil
	}
	_, end := dataRange(w.Part)
	it := r.store.Iter(appendDataKey(nil, w.Part, w.Lower), end)
	for it.Next() {
		key, object := it.Key()[dataHeadBytes:], it.Value()
		w.Result.Read += len(object)
		if len(w.Value) == w.Limit*sumBytes || w.Result.Read > sumsReadBytes {
			w.Upper = append([]byte(nil), key...)
			break
		}
		sum := ring.EntryHash(key, version.DigestOf(object))
		w.Value = binary.LittleEndian.AppendUint64(w.Value, sum)
	}
	err := it.Close()
	if len(w.Lower) == 0 && errors.Is(err, lsm.ErrTierAway) {
		return nil // the first list goes with the root, and none is needed if the roots are equal
	}
	return err
}

// sumSet are hashes of objects.
type sumSet map[uint64]struct{}

func decodeSums(b []byte) sumSet {
	set := make(sumSet, len(b)/sumBytes)
	for ; len(b) > 0; b = b[sumBytes:] {
		set[binary.LittleEndian.Uint64(b)] = struct{}{}
	}
	return set
}

// lacking reads a page of the objects in [Lower, Upper) whose hashes are not among Sums. After is
// where it ends, Upper if there is nothing more.
func (r *Replica) lacking(w *Work) error {
	_, upper := dataRange(w.Part)
	if len(w.Upper) > 0 {
		upper = appendDataKey(nil, w.Part, w.Upper)
	}
	w.After = w.Upper
	it := r.store.Iter(appendDataKey(nil, w.Part, w.Lower), upper)
	size, mem := 0, arena{}
	for it.Next() {
		key, object := it.Key()[dataHeadBytes:], it.Value()
		w.Result.Read += len(object)
		_, has := w.Sums[ring.EntryHash(key, version.DigestOf(object))]
		if has || r.policy(key) == version.Linearizable { // which come as records: cascopy.go
			continue
		}
		n := len(key) + len(object) + entryMost
		if size += n; size > min(pageBytes, w.Limit) && len(w.Result.Entries) > 0 {
			w.After, w.Result.More = append([]byte(nil), key...), true
			break
		}
		w.Result.Entries = append(w.Result.Entries,
			entry{part: w.Part, key: mem.copy(key), object: mem.copy(object), cold: isCold(it)})
	}
	return it.Close()
}

// take merges the objects of a page, a few at a time under the lock of the partition. The store has
// no tree of it from then on, until Core.keepTree.
func (r *Replica) take(w *Work) error {
	var b lsm.Batch
	for left := w.Entries; len(left) > 0; {
		taken, err := r.takeSome(w, &b, left)
		if err != nil {
			return err
		}
		left = left[taken:]
	}
	r.markCold(w.Part, w.Cold)
	return nil
}

// takeSome merges the first entries, in one batch, and returns how many.
func (r *Replica) takeSome(w *Work, b *lsm.Batch, entries []entry) (taken int, err error) {
	if err := r.fetchAllCold(w.Part, entries[:min(len(entries), lockedObjects)]); err != nil {
		return 0, err
	}
	p := &r.parts[w.Part]
	p.mu.Lock()
	defer p.mu.Unlock()
	if w.Stamp < p.fence.Load() {
		return 0, errStale
	}
	size, changes := 0, make([]change, 0, lockedObjects)
	for ; taken < min(len(entries), lockedObjects) && size < pageBytes; taken++ {
		e := entries[taken]
		policy := r.policy(e.key)
		if policy == version.Closed {
			return 0, errClosed
		}
		if policy == version.Linearizable {
			continue
		}
		theirs, err := version.DecodeObject(e.object)
		if err != nil {
			return 0, err
		}
		old, _, err := r.read(w.Part, e.key)
		if err != nil {
			return 0, err
		}
		next := version.Merge(old, theirs, policy)
		digests := [2]uint64{old.Digest(), next.Digest()}
		switch {
		case !next.Fits():
			return 0, wire.ErrTooManySiblings
		case len(old.Clock) == 0: // what came is stored as it is
		case digests[0] == digests[1]:
			continue
		default:
			e.object = next.AppendTo(nil)
		}
		size += len(e.key) + len(e.object)
		changes = append(changes,
			change{key: e.key, policy: policy, old: old, next: next, object: e.object,
				digests: digests})
	}
	if len(changes) > 0 {
		if err := r.neglectTree(w.Part); err != nil {
			return 0, err
		}
	}
	return taken, r.writeLocked(p, w, b, changes)
}
