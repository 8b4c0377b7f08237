package replica

import (
	"errors"
	"sync"

	"kvd/lsm"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// How a replica writes objects: those that it coordinates, and those that it is sent. Whatever is
// written at once is in one batch of the store, with all that goes with it.

// update coordinates a write, or those of a batch: it gives them dots and merges them with what is
// here.
func (r *Replica) update(w *Work) error {
	p := &r.parts[w.Part]
	if err := r.lockFor(p, w); err != nil {
		return err
	}
	defer p.mu.Unlock()
	if w.Stamp < p.fence.Load() {
		return ErrStale
	}
	if p.handedOffIn == r.incarnation.Load() {
		if w.noWait {
			return errWouldWait
		}
		// A clock covers all dots of an actor up to its last, and this node no longer knows which
		// it has given out for a key that it has handed over: to go on counting would claim to
		// have seen them, and whoever still holds them would drop them.
		if err := r.raiseIncarnation(p.handedOffIn + 1); err != nil {
			return err
		}
	}
	var room [1]change
	changes, err := r.readAll(w, room[:0])
	if err != nil {
		return err
	}
	newest := version.Stamp(0)
	for i := range changes {
		newest = max(newest, changes[i].old.MaxStamp(), w.KeyAt(i).Newest)
	}
	actor := version.MakeActor(r.self.Number(), r.incarnation.Load())
	// A batch has one stamp: where only the last write is kept it is that of one batch, or of the
	// other, for all keys.
	stamp, size := r.nextStamp(w.WallMillis, newest), 0
	for i := range changes {
		x, c := w.KeyAt(i), &changes[i]
		seen := x.Seen
		if w.Blind {
			seen = c.old.Clock.Merge(seen)
		}
		s := version.Sibling{
			Dot:       version.Dot{Actor: actor, Seq: p.seq + 1 + uint64(i)},
			Stamp:     stamp,
			Tombstone: x.Tombstone,
			Value:     x.Value,
			Expires:   x.Expires,
		}
		if err := c.applyWrite(seen, s, r.placement.Load().N, x); err != nil {
			return err
		}
		size += len(x.Key) + len(c.object) + MaxEntryOverhead
	}
	if len(changes) > 1 && size > version.MaxBytes {
		return wire.ErrTooManySiblings // they fit no message
	}
	// Also when the write fails: a dot that may be in the log is never given out again.
	p.seq += uint64(len(changes))
	err = r.writeOnce(p, w, changes)
	if err == errWouldWait {
		p.seq -= uint64(len(changes))
	}
	return err
}

// maxStampLeadMillis is how far a stamp that came from elsewhere may take the clock of a node
// beyond its time of day.
const maxStampLeadMillis = 3_600_000

// nextStamp returns a stamp above seen and above those of the writes before. What was seen, where
// the client may say what it likes, decides on this key alone when it is too far ahead: as the last
// stamp it would let the writes of all keys win over whatever is written later.
func (r *Replica) nextStamp(wallMillis int64, seen version.Stamp) version.Stamp {
	for {
		last := r.lastStamp.Load()
		own := max(uint64(wallMillis)<<16, last+1)
		next := max(own, uint64(seen)+1)
		keep := max(own, min(next, uint64(wallMillis+maxStampLeadMillis)<<16))
		if r.lastStamp.CompareAndSwap(last, keep) {
			return version.Stamp(next)
		}
	}
}

// change is what becomes of an object.
type change struct {
	key       []byte
	policy    version.Policy
	old, next version.Object
	stored    []byte        // old, encoded
	stub      *version.Stub // nil unless old is its object, without the bytes of the values
	object    []byte        // next, encoded

	// What it means for the tree: see partition.sum.
	digests          [2]uint64 // of old and next; both 0: not made yet
	leaf             int
	oldHash, newHash uint64
}

// applyWrite notes what comes of the object by a write at one of so many replicas.
func (c *change) applyWrite(seen version.Clock, s version.Sibling, replicas int, w *Work) error {
	next, ok := c.updated(seen, s)
	if !ok {
		return errNeedsValues
	}
	if n := len(next.Siblings); n > version.MaxSiblings ||
		n > 1 && next.SiblingsBytes() > version.ShareBytes(replicas) {
		return wire.ErrTooManySiblings
	}
	return c.setResult(next, w)
}

// setResult notes what comes of the object, which is the result of w.
func (c *change) setResult(next version.Object, w *Work) error {
	if !next.Fits() {
		return wire.ErrTooManySiblings
	}
	c.next, c.object = next, next.AppendTo(make([]byte, 0, next.BytesMost()))
	w.Result.Object, w.Result.Encoded, w.Result.Changed = c.next, c.object, true
	return nil
}

// readAll reads what there is of the keys of w, unless the bucket of one is closed.
func (r *Replica) readAll(w *Work, changes []change) ([]change, error) {
	for i := range w.NumKeys() {
		key := w.KeyAt(i).Key
		policy := r.Policy(key)
		if policy >= version.Linearizable { // or its records come by other ways
			return nil, ErrBucketClosed
		}
		c, err := change{key: key, policy: policy}, error(nil)
		if w.useStubs {
			err = r.readStub(w.Part, &c)
		} else {
			c.old, c.stored, err = r.readFor(w, key)
		}
		if err != nil {
			return nil, err
		}
		changes = append(changes, c)
	}
	return changes, nil
}

// merge takes in what a peer sent. What is here already costs no write.
func (r *Replica) merge(w *Work) error {
	p := &r.parts[w.Part]
	if err := r.lockFor(p, w); err != nil {
		return err
	}
	defer p.mu.Unlock()
	if w.Stamp < p.fence.Load() {
		return ErrStale
	}
	var room [1]change
	all, err := r.readAll(w, room[:0])
	if err != nil {
		return err
	}
	changes := all[:0]
	for i, c := range all {
		x := w.KeyAt(i)
		next, ok := c.merged(x.Object)
		if !ok {
			return errNeedsValues
		}
		x.Result.Object = next
		c.digests = [2]uint64{c.oldDigest(), next.Digest()}
		if c.digests[0] == c.digests[1] {
			continue
		}
		if err := c.setResult(next, x); err != nil {
			return err // what is here stays, and what was to come stays where it is
		}
		w.Result.Changed = true
		changes = append(changes, c)
	}
	if len(changes) == 0 && len(w.Targets) == 0 {
		return nil
	}
	return r.writeOnce(p, w, changes)
}

// writeOnce is writeLocked for who makes no more writes.
func (r *Replica) writeOnce(p *partition, w *Work, changes []change) error {
	b := writeBatches.Get().(*lsm.Batch)
	err := r.writeLocked(p, w, b, changes)
	if b.Bytes() <= MaxInlineBytes {
		writeBatches.Put(b)
	}
	return err
}

// writeLocked makes changes of objects in one batch of the store, together with the hints of w. The
// batch is in the memory of b. The caller holds p.mu.
func (r *Replica) writeLocked(p *partition, w *Work, b *lsm.Batch, changes []change) error {
	b.Reset()
	var news []version.Actor
	for i := range changes {
		c := &changes[i]
		b.Put(DataKey(w.Part, c.key), c.object)
		r.updateIndexes(b, w.Part, c.key, &c.old, &c.next)
		news = append(news, r.addIncarnations(b, c.next.Clock)...)
	}
	fresh, err := r.addHints(b, w)
	if err != nil || b.Len() == 0 {
		return err
	}
	p.stageTreeUpdate(b, w.Part, changes)
	if len(w.Others) > 0 && len(changes) > 0 {
		r.unsynced.add(w, 1)
		w.unsynced = true
	}
	err = r.applyFor(w, b)
	if err != nil && w.unsynced {
		r.unsynced.add(w, -1)
		w.unsynced = false
	}
	if err != nil && !errors.Is(err, lsm.ErrInDoubt) {
		return err
	}
	// A write in doubt is visible: the tree follows what is visible.
	r.hints.Add(fresh, 1)
	r.peerIncarnations.learn(news)
	r.objectsWritten.Add(uint64(len(changes)))
	if len(changes) > 0 {
		p.commitTreeUpdate(changes, w.WallMillis)
	}
	return err
}

// writeBatches recycles the batches of writeOnce.
var writeBatches = sync.Pool{New: func() any { return new(lsm.Batch) }}
