package replica

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/dynamo/overwrite"
	"kvd/replication/internal/invariants"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// writer writes objects, both those that the node coordinates and those that it receives. The
// objects of one Work and all records derived from them go into a single batch, which is applied
// under partition.mu. Its own fields are shared by all partitions and synchronize themselves.
//
// A write to a remote object may read only its stub, which has the clock but not the values. If
// that does not suffice, the write fails with errNeedsValues and is repeated; see stub.go. A legacy
// object is ordinary data under a key that is now reserved for a commit record; see
// legacyobject.go.
type writer struct {
	objects     *objectStore
	trees       *treeStore
	hints       *hintStore
	incarnation *incarnation

	peers         peerIncarnations
	unsynced      unsyncedKeys
	lastTimestamp atomic.Uint64 // the node's hybrid logical clock
}

// update applies a client's write or multi-key batch on the coordinator. It assigns a dot to each
// value and merges the value into the stored object.
func (wr *writer) update(w *Work) error {
	p, err := wr.objects.lockFor(w)
	if err != nil {
		return err
	}
	defer p.mu.Unlock()

	// A handoff deletes an object that this node has held for an owner. If the partition has had
	// one in the current incarnation, the node must raise its incarnation first. That needs a sync,
	// which non-blocking work cannot wait for.
	if p.handedOffIn == wr.incarnation.current.Load() {
		if w.noWait {
			return errWouldWait
		}
		// A vector clock covers all dots of an actor up to its counter. After deleting a handed-off
		// key, this node no longer knows which dots it assigned to that key. A further dot of the
		// same actor would claim to have seen them, and replicas would discard their values. A new
		// incarnation is a new actor.
		if err := wr.incarnation.raise(p.handedOffIn + 1); err != nil {
			return err
		}
	}

	var buf [1]change
	changes, err := wr.readAll(w, buf[:0])
	if err != nil {
		return err
	}

	// A delayed write must not replace a value that is newer than the write; see ceiling.go.
	ceiling, err := checkCeilings(w, changes)
	if err != nil {
		return err
	}

	// An atomic batch must be later than the values of all its keys. Otherwise this loop covers
	// only the first key, and the next loop gives each further key its own timestamp.
	newest := version.Stamp(0)
	isAtomic := isAtomicBatch(w)
	for i := 0; i < len(changes) && (i == 0 || isAtomic); i++ {
		newest = max(newest, changes[i].old.MaxStamp(), w.KeyAt(i).Newest)
	}

	// All keys of an atomic batch share one timestamp, so that under last-write-wins the same batch
	// wins for every key.
	timestamp := wr.nextTimestamp(w.WallMillis, newest)
	size := 0
	var dots []version.Dot // only for assertions
	for i := range changes {
		x := w.KeyAt(i) // each key of a batch has a Work of its own
		c := &changes[i]
		if i > 0 && !isAtomic {
			newest = max(c.old.MaxStamp(), x.Newest)
			timestamp = wr.nextTimestamp(w.WallMillis, newest)
		}
		if !isAtomic {
			ceiling = x.ceiling
		}

		// A blind write replaces every stored value, as if its client had read them.
		seen := x.Seen
		if w.Blind {
			seen = c.old.Clock.Merge(seen)
		}

		// Under the key of a commit record, a client may change only a legacy object.
		if cas.IsCommitKey(c.key) {
			isForged := len(x.Unread) > 0 && slices.ContainsFunc(seen, isDotOfRecord)
			if !IsLegacy(c.key, c.old) || isForged {
				return ErrReservedKey
			}
			seen = slices.DeleteFunc(slices.Clone(seen), isDotOfRecord)
		}

		x.Result.Yielded = w.IsSecondRound && overwrite.MustYield(x.Object, c.old, ceiling)
		if x.Result.Yielded {
			if err := c.yield(seen, x); err != nil {
				return err
			}
			size += len(x.Key) + len(c.object) + MaxEntryOverhead
			continue
		}

		s := version.Sibling{
			Dot:       wr.nextDot(p, c.old.Clock, p.seq+1+uint64(i)),
			Stamp:     limitTimestamp(timestamp, ceiling, newest, w.WallMillis),
			Tombstone: x.Tombstone,
			Value:     x.Value,
			Expires:   x.Expires,
			IsBlind: w.MarksBlind && !x.Tombstone && c.policy == version.KeepSiblings &&
				!cas.IsCommitKey(c.key),
		}

		x.Result.Dot = s.Dot
		if w.ChangesExpiryAt != 0 {
			err = c.changeExpiry(s.Dot, s.Stamp, w)
		} else {
			err = c.applyWrite(seen, s, wr.objects.placement.Load().N, x)
		}
		if err != nil {
			return err
		}
		if invariants.Enabled {
			c.assertUpdated(w, x, &s, newest, ceiling)
			dots = append(dots, s.Dot)
		}
		size += len(x.Key) + len(c.object) + MaxEntryOverhead
	}

	if len(changes) > 1 && size > version.MaxBytes {
		return wire.ErrTooManySiblings // the batch would not fit in a message
	}

	// The counter advances even if the write fails: a dot that may be in the WAL must never be
	// assigned again.
	p.seq += uint64(len(changes))
	err = wr.writeOnce(w, changes)
	if err == errWouldWait { // nothing has reached the WAL
		p.seq -= uint64(len(changes))
		return err
	}
	if invariants.Enabled {
		wr.assertNewDots(p, dots)
	}
	return err
}

// maxClockLeadMillis limits how far an observed timestamp may advance the node's hybrid logical
// clock beyond its wall clock.
const maxClockLeadMillis = 3_600_000

// nextTimestamp returns a timestamp greater than seen and than the node's hybrid logical clock.
// seen may come from a client's causal context and cannot be trusted. If it is too far ahead, it
// affects only this write; advancing the clock to it would make writes to all keys win over later
// ones.
func (wr *writer) nextTimestamp(wallMillis int64, seen version.Stamp) version.Stamp {
	for {
		last := wr.lastTimestamp.Load()
		own := max(uint64(wallMillis)<<16, last+1) // the low 16 bits are the logical counter
		next := max(own, uint64(seen)+overwrite.MinStep)
		advanced := max(own, min(next, uint64(wallMillis+maxClockLeadMillis)<<16))
		if wr.lastTimestamp.CompareAndSwap(last, advanced) {
			return version.Stamp(next)
		}
	}
}

// change is the transition of one object from old to next.
type change struct {
	key       []byte
	policy    version.Policy
	old, next version.Object
	stored    []byte        // old, encoded
	stub      *version.Stub // set if old is a stub, which lacks the values
	object    []byte        // next, encoded
	scratch   *Scratch      // memory for next and object, or nil

	// The effect on the Merkle tree; see treeStore.stage.
	digests          [2]uint64 // of old and next; both 0 until computed
	leaf             int
	oldHash, newHash uint64
}

// ErrTooManyMarkers refuses the repeat of a write whose first attempt was not confirmed. A repeat
// supersedes that attempt by adding a marker to the key's vector clock (see package version), and
// the number of markers is limited. The refused repeat has written nothing, but the outcome of the
// write is unknown, because the first attempt remains valid without a marker.
var ErrTooManyMarkers = fmt.Errorf("%w: an attempt of the write was not confirmed and may still "+
	"take effect; it was not repeated, because the key has reached the limit of %d markers of "+
	"repeated writes; send the write again", wire.ErrInDoubt, version.MaxMarkers)

// applyWrite computes the object that results from writing s with causal context seen. The limit on
// the size of the siblings depends on the number of replicas.
func (c *change) applyWrite(seen version.Clock, s version.Sibling, replicas int, w *Work) error {
	old, seen, err := c.writeBase(seen, s.Stamp, w)
	if err != nil {
		return err
	}
	next, ok := c.updated(old, seen, s)
	if !ok {
		return errNeedsValues
	}
	if n := len(next.Siblings); n > version.MaxSiblings ||
		(n > 1 && next.SiblingsBytes() > version.ShareBytes(replicas)) {
		return wire.ErrTooManySiblings
	}

	// A write that is repeated after a failover leaves a marker in the clock (see package version),
	// and their number is limited. The context of such a repeat has one marker, its own. The
	// context of a second round (see package overwrite) has the markers that other replicas have
	// already accepted. As in a merge, those must not be refused.
	isRepeat := len(w.Seen.Markers()) == 1
	markers := len(next.Clock.Markers())
	if isRepeat && markers > version.MaxMarkers && markers > len(c.old.Clock.Markers()) {
		return ErrTooManyMarkers
	}
	return c.setResult(next, w)
}

// setResult records next as the new object and as the result of w. It encodes next, unless
// c.object is set already.
func (c *change) setResult(next version.Object, w *Work) error {
	if !next.Fits() {
		return wire.ErrTooManySiblings
	}
	c.next = next
	if c.object == nil {
		c.object = next.AppendTo(c.scratch.alloc(next.MaxEncodedBytes()))
	}
	w.Result.Object = c.next
	w.Result.Encoded = c.object
	w.Result.Changed = true
	return nil
}

// readAll reads the current object of each key of w. It fails if a key's bucket is closed or
// linearizable. For a commit key, the caller must check that it changes only a legacy object.
func (wr *writer) readAll(w *Work, changes []change) ([]change, error) {
	changes = slices.Grow(changes, w.NumKeys())
	for i := range w.NumKeys() {
		key := w.KeyAt(i).Key
		policy := wr.objects.policy(key)
		if cas.IsCommitKey(key) {
			policy = version.KeepSiblings
		}
		if !rulesOf(policy).merges {
			return nil, ErrBucketClosed
		}

		scratch := cmp.Or(w.KeyAt(i).scratch, w.scratch)
		changes = append(changes, change{key: key, policy: policy, scratch: scratch})
		c := &changes[len(changes)-1]
		err := error(nil)
		if w.useStubs {
			err = wr.objects.readStub(w.Part, c)
		} else {
			c.old, c.stored, err = wr.objects.readFor(w, key)
		}

		if err != nil {
			return nil, err
		}
	}

	return changes, nil
}

// merge merges objects that a peer sent into the store. An object that changes nothing is not
// written.
func (wr *writer) merge(w *Work) error {
	p, err := wr.objects.lockFor(w)
	if err != nil {
		return err
	}
	defer p.mu.Unlock()

	var buf [1]change
	all, err := wr.readAll(w, buf[:0])
	if err != nil {
		return err
	}

	changes := all[:0]
	w.Result.Entries = nil // an attempt with stubs may have left some; see withStubs
	for i := range all {
		x := w.KeyAt(i)
		c := &all[i]
		// Only a legacy object may be merged under the key of a commit record. Anything else is
		// ignored.
		if cas.IsCommitKey(c.key) && !mergesAsLegacy(c.key, c.old, x.Object) {
			continue // an error would make the peer send it forever
		}

		// A blind write is meant to replace all stored values of its key; see package overwrite.
		// Tell the coordinator of a blind write about stored values that it may not have replaced.
		if w.Blind && (!overwrite.Compare(x.Object, c.old, c.policy).IsEmpty() ||
			overwrite.IsInconclusive(x.Object, c.old, c.policy)) {
			w.Result.Entries = append(w.Result.Entries,
				Entry{Key: bytes.Clone(c.key), Object: c.old.AppendStub(nil)})
		}

		next, ok := c.merged(x.Object)
		if !ok {
			return errNeedsValues
		}

		if invariants.Enabled {
			c.assertMerged(&x.Object, &next)
		}
		x.Result.Object = next
		if isSameVersion(&next, &x.Object) { // the usual case: it replaces the stored object
			next = x.Object
			c.object = x.encoded
		}

		c.digests = [2]uint64{c.oldDigest(), digestOf(&next, c.object)}
		if c.digests[0] == c.digests[1] {
			continue
		}
		if err := c.setResult(next, x); err != nil {
			return err // both nodes keep their own object
		}
		w.Result.Changed = true
		changes = append(changes, *c)
	}

	// Even without a change, hints may have to be stored for w.Targets.
	if len(changes) == 0 && len(w.Targets) == 0 {
		return nil
	}
	return wr.writeOnce(w, changes)
}

// isSameVersion reports whether two objects have the same encoding. It does not compare the bytes
// of their values, which the dots identify.
func isSameVersion(a, b *version.Object) bool {
	return slices.Equal(a.Clock, b.Clock) &&
		slices.EqualFunc(a.Siblings, b.Siblings, func(x, y version.Sibling) bool {
			return x.Dot == y.Dot && x.Emptied == y.Emptied &&
				x.ExpiryChanged == y.ExpiryChanged && x.Expires == y.Expires
		})
}

// writeOnce makes one attempt of a write: it calls writeLocked with a pooled batch. A large batch
// is not recycled, so that the pool does not retain its memory.
func (wr *writer) writeOnce(w *Work, changes []change) error {
	b := writeBatches.Get().(*lsm.Batch)
	// The write counts the tombstones that do not fit in their index. If it would block, it is
	// repeated, and must not count them twice; see tombstonespace.go.
	overflow := &wr.objects.parts[w.Part].overflow
	omitted := overflow.omitted.Load()
	err := wr.writeLocked(w, b, changes)
	overflow.rollBack(omitted, err)
	if b.Bytes() <= MaxInlineBytes {
		writeBatches.Put(b)
	}
	return err
}

// writeLocked applies the changes and the hints of w atomically. It resets and reuses b. The caller
// holds partition.mu.
func (wr *writer) writeLocked(w *Work, b *lsm.Batch, changes []change) error {
	b.Reset()
	var actors []version.Actor
	var name [128]byte
	for i := range changes {
		c := &changes[i]
		b.Put(AppendDataKey(name[:0], w.Part, c.key), c.object)
		wr.objects.updateIndexes(b, w.Part, c.key, &c.old, &c.next)
		// Record the incarnations of the writers; see Replica.KnownIncarnations.
		actors = append(actors, wr.stageIncarnations(b, c.next.Clock)...)
	}

	added, err := wr.hints.stage(b, w)
	if err != nil || b.Len() == 0 {
		return err
	}
	if err := wr.objects.admit(w, b, changes); err != nil { // checks the free space; see disk.go
		return err
	}

	wr.trees.stage(b, w.Part, changes)
	// An atomic batch must not be sent to other nodes until it is durable; see unsyncedKeys.
	// Replica.Finish removes its keys again.
	if len(changes) > 0 && isAtomicBatch(w) {
		wr.unsynced.add(w, 1)
		w.unsynced = true
	}

	if invariants.Enabled {
		wr.assertWritable(w, b, changes, added)
	}
	err = wr.objects.applyChanges(w, b, changes)
	if err != nil && w.unsynced {
		wr.unsynced.add(w, -1)
		w.unsynced = false
	}
	if !IsVisible(err) {
		return err
	}

	// A write that fails with ErrInDoubt is visible, and the Merkle tree and the counts must match
	// what is visible.
	wr.hints.counts.Add(added, 1)
	wr.peers.learn(actors)
	wr.objects.countWrites(w, len(changes))
	wr.trees.commit(w.Part, changes, w.WallMillis)
	if invariants.Enabled {
		wr.assertKnowsWriters(changes)
	}
	return err
}

// writeBatches recycles the batches of writeOnce.
var writeBatches = sync.Pool{New: func() any { return new(lsm.Batch) }}

// storeHints stores the hints of w without writing an object.
func (wr *writer) storeHints(w *Work) error {
	p := wr.objects.lock(w.Part)
	defer p.mu.Unlock()
	return wr.writeOnce(w, nil)
}
