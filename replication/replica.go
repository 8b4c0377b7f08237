package replication

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Replica stores objects in a [Store]. It reads, merges and writes them under the partition's lock,
// and maintains the Merkle trees and hint counts. Do is safe for concurrent use.
//
// It maintains three invariants. No dot is assigned twice. The Merkle tree of a partition reflects
// the applied writes. A hint is in the store before its write is acknowledged.
type Replica struct {
	// Fixed after newReplica.
	self    ring.NodeID
	store   Store
	given   func(key []byte) version.Policy // of buckets without a rule
	life    uint32                          // the incarnation with which it began
	since   uint32                          // trees are kept since that life; 0: they are not
	hasCold bool                            // see EngineStore.hasCold

	placement atomic.Pointer[ring.Placement] // the core exchanges it
	rules     atomic.Pointer[ring.Rules]     // likewise

	incarnation atomic.Uint32
	raising     sync.Mutex // held while another one becomes durable
	keeping     keeping    // under raising
	parts       [ring.Partitions]partition
	hints       hintCounts
	lives       lives
	unsettled   unsettled
	voting      voting
	stamp       atomic.Uint64 // the last one given out
	changed     atomic.Uint64 // objects written
	behind      atomic.Bool   // the core's: of some partition reads do not count
	disk        uint64        // its number; the core's, before any work
}

// partition is what a replica keeps in memory of one partition. mu is held for a read and a write
// of the store, which wait for a disk when a read misses the cache and while commits are slowed
// down, never for a sync.
type partition struct {
	mu     sync.Mutex
	seq    uint64 // of the last dot
	forgot uint32 // the incarnation in which an object that was kept for others was last dropped

	// fence is the stamp of the present owners, once the topology that names them is in the store.
	// Work of an earlier stamp is refused from then on. It is raised under mu.
	fence   atomic.Uint64
	fenced  atomic.Uint64 // root of the tree when the fence was last raised
	dropped uint64        // the stamp under which what this node had as an owner before was dropped
	relists atomic.Int32  // times that the deleted keys are to be listed and were not

	summed summed
	owner  owner
}

// summed is the tree of a partition. It has a lock of its own, which is held for no disk and taken
// behind that of the partition: the core asks for roots, and all requests wait for the core. Tree,
// tracked and built are changed under both locks.
type summed struct {
	mu      sync.Mutex
	tree    *ring.Tree // of what has been written since tracked, all of it once built; nil: empty
	tracked bool
	built   bool
	kept    bool   // the store has its leaves; under the lock of the partition
	forgets int    // how often it was let go of: what is being made then counts no more
	root    uint64 // of tree, when fresh
	fresh   bool
	touched int64 // time of day, ms, of the last change
}

func newReplica(self ring.NodeID, store Store, p *ring.Placement, incarnation uint32,
	policy func(key []byte) version.Policy) (*Replica, error) {
	r := &Replica{self: self, store: store, given: policy, life: incarnation}
	if s, isEngine := store.(EngineStore); isEngine {
		r.hasCold = s.hasCold()
	}
	r.placement.Store(p)
	r.rules.Store(new(ring.Rules))
	r.incarnation.Store(incarnation)
	if err := errors.Join(r.lives.load(store), r.voting.load(store), r.loadDropped(),
		r.loadPledges()); err != nil {
		return nil, err
	}
	return r, r.hints.load(store)
}

// Do executes w and makes its result visible. It reports whether the store must be synced before
// the operation that waits for w may continue.
func (r *Replica) Do(w *Work) (sync bool) {
	for i := range w.keys() {
		w.at(i).Result = Result{}
	}
	sync = r.do(w)
	return r.isLate(w) || sync
}

func (r *Replica) do(w *Work) (sync bool) {
	switch w.Kind {
	case WorkUpdate:
		w.Result.Err = r.byStubs(w, (*Replica).update)
		return w.Result.Err == nil
	case WorkMerge:
		w.Result.Err = r.byStubs(w, (*Replica).merge)
		return w.Result.Err == nil
	case WorkRead:
		w.Result.Err = r.readOne(w)
		r.checkStamp(w)
	case WorkHint:
		w.Result.Err = r.noteHints(w)
		return w.Result.Err == nil
	case WorkHintScan:
		w.Result.Err = r.hintPage(w)
	case WorkHintDone:
		w.Result.Err = r.hintDone(w)
	case WorkDigests, WorkObjects:
		w.Result.Gen = r.parts[w.Part].owner.gen.Load()
		w.Result.Err = r.leafPage(w)
	case WorkBuild:
		w.Result.Err = r.build(w.Entries)
	case WorkDeleted:
		w.Result.Err = r.deleted(w)
	case WorkAgreed:
		w.Result.Err = r.agree(w)
	case WorkCheck:
		w.Result.Err = r.check(w)
		return w.Result.Err == nil
	case WorkDrop:
		w.Result.Err = r.drop(w)
	case WorkScan, WorkScanDigest:
		w.Result.Err = r.scan(w)
		r.checkStamp(w)
	case WorkIncarnation:
		w.Result.Err = r.settleLife(w.Number)
	case WorkCaughtUp:
		w.Result.Err = r.caughtUp()
	case WorkVote:
		sync, w.Result.Err = r.vote(w)
	case WorkLacking:
		w.Result.Err = r.lacking(w)
		r.checkStamp(w)
	case WorkLeave:
		w.Result.Err = r.leave(w)
		return w.Result.Err == nil
	case WorkTake:
		w.Result.Err = r.take(w)
		return w.Result.Err == nil
	case WorkAdopt:
		w.Result.Err = r.adopt(w)
		return w.Result.Err == nil && !w.Adopt.toReserve
	case WorkFound:
		w.Result.Err = r.found(w)
		return w.Result.Err == nil
	case WorkPledge:
		w.Result.Err = r.keepPledge(w)
		return w.Result.Err == nil
	case WorkAnswer, WorkRecords, WorkTakeRecords, WorkTakeCopies, WorkDropRecords, WorkComplete:
		sync, w.Result.Err = r.doRegisters(w)
	default:
		w.Result.Err = r.doBeside(w)
	}
	return sync
}

// TryRead returns the object of a key, or the zero Object if there is none. done is false if the
// read would block on disk I/O.
func (r *Replica) TryRead(part ring.Partition, key []byte) (
	o version.Object, done bool, err error,
) {
	o, _, done, err = r.tryRead(nil, part, key)
	return o, done, err
}

// tryRead is read, unless that would have to wait for a disk. What it returns may be in room.
func (r *Replica) tryRead(room []byte, part ring.Partition, key []byte) (
	o version.Object, data []byte, done bool, err error,
) {
	name := appendDataKey(slices.Grow(room, dataHeadBytes+len(key)), part, key)
	data, done, err = r.store.TryGet(name[len(name):], name)
	if !done {
		return version.Object{}, nil, false, nil
	}
	o, data, err = decodeStored(data, err, part, key)
	return o, data, true, err
}

// read returns the object of a key, also as it is stored.
func (r *Replica) read(part ring.Partition, key []byte) (version.Object, []byte, error) {
	data, err := r.store.Get(nil, dataKey(part, key))
	return decodeStored(data, err, part, key)
}

func dataKey(part ring.Partition, key []byte) []byte {
	return appendDataKey(make([]byte, 0, dataHeadBytes+len(key)), part, key)
}

// decodeStored makes an object of what the store has returned.
func decodeStored(data []byte, err error, part ring.Partition, key []byte) (
	version.Object, []byte, error,
) {
	if errors.Is(err, lsm.ErrNotFound) {
		return version.Object{}, nil, nil
	}
	if err != nil {
		return version.Object{}, nil, err
	}
	o, err := version.DecodeObject(data)
	if err != nil {
		return version.Object{}, nil, fmt.Errorf("%w: partition %d, key %q", err, part, key)
	}
	return o, data, nil
}

// build makes the trees of some partitions.
func (r *Replica) build(parts []entry) error {
	var errs []error
	for _, e := range parts {
		errs = append(errs, r.buildTree(e.part))
	}
	return errors.Join(errs...)
}

// buildTree makes the tree of a partition. Writes go on meanwhile: from the moment of the snapshot
// the tree takes what changes, and what the snapshot holds is added at the end, which commutes.
func (r *Replica) buildTree(part ring.Partition) error {
	p := &r.parts[part]
	p.mu.Lock()
	forgets, begins := p.summed.track()
	if !begins {
		p.mu.Unlock()
		return nil
	}
	it := r.store.Iter(dataRange(part))
	p.mu.Unlock()

	var sum *ring.Tree
	var failed error
	var tombstones unlisted
	for it.Next() {
		o, err := version.DecodeObject(it.Value())
		if err != nil {
			failed = err
			break
		}
		if sum == nil {
			sum = new(ring.Tree)
		}
		key := it.Key()[dataHeadBytes:]
		sum.Update(ring.LeafOf(ring.KeyHash(key)), 0, entryHashOf(key, &o))
		if o.Deleted() && r.collects(part) {
			if failed = tombstones.add(r, part, key); failed != nil {
				break
			}
		}
	}
	err := errors.Join(failed, it.Close(), tombstones.flush(r, part))
	p.mu.Lock()
	defer p.mu.Unlock()
	p.summed.build(forgets, sum, err)
	r.keepTree(part)
	return err
}

// track tells whether the tree has to be built, and takes in what changes from now on.
func (s *summed) track() (forgets int, begins bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	before := s.tracked
	s.tracked = true
	return s.forgets, !before
}

// build adds what was there when tracking began, unless it could not be read.
func (s *summed) build(forgets int, sum *ring.Tree, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.forgets != forgets: // the partition was dropped meanwhile
		return
	case err != nil:
		s.tree, s.tracked = nil, false
		return
	case s.tree == nil:
		s.tree = sum
	case sum != nil:
		s.tree.Join(sum)
	}
	s.built, s.fresh = true, false
}

func dataRange(part ring.Partition) (lower, upper []byte) {
	lower = appendDataKey(nil, part, nil)
	return lower, after(lower)
}

// treeOf returns a copy of the tree of a partition, nil while there is none, and the time of day
// in ms at which the partition last changed.
func (r *Replica) treeOf(part ring.Partition) (*ring.Tree, int64) {
	s := &r.parts[part].summed
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.built {
		return nil, s.touched
	}
	t := new(ring.Tree)
	if s.tree != nil {
		*t = *s.tree
	}
	return t, s.touched
}

// objects counts the entries of all trees.
func (r *Replica) objects() (n int) {
	for i := range r.parts {
		s := &r.parts[i].summed
		s.mu.Lock()
		if s.tree != nil && s.built {
			n += s.tree.Entries()
		}
		s.mu.Unlock()
	}
	return n
}

// unreadable is the root of a partition that has no tree because it cannot be read: not that of one
// that holds nothing.
const unreadable = math.MaxUint64

// rootOf is the root of the tree of a partition; 0 for one that holds nothing.
func (r *Replica) rootOf(part ring.Partition) uint64 {
	s := &r.parts[part].summed
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case !s.built:
		return unreadable
	case s.tree == nil:
		return 0
	}
	if !s.fresh {
		s.root, s.fresh = s.tree.Root(), true
	}
	return s.root
}

// pageBytes bounds the objects of a page, but a page has at least one entry. See MaxPageBytes.
const pageBytes = 192 << 10

// ageOf is greater for the newer one of two objects of a key. A record that was proposed again
// keeps its version, which may be of an earlier round than what it replaces.
func ageOf(o version.Object) version.Stamp {
	if rec, isRecord := cas.RecordOf(o); isRecord {
		return version.Stamp(rec.At)
	}
	return o.MaxStamp()
}

// leafPage lists what some leaves of a partition hold: keys with digests, or objects.
func (r *Replica) leafPage(w *Work) error {
	if w.Kind == WorkObjects && w.Entries != nil {
		return r.namedObjects(w)
	}
	lower, upper := dataRange(w.Part)
	if len(w.After) > 0 {
		lower = append(appendDataKey(nil, w.Part, w.After), 0)
	}
	it := r.store.Iter(lower, upper)
	size := 0
	for it.Next() {
		key := it.Key()[dataHeadBytes:]
		if !w.Leaves[ring.LeafOf(ring.KeyHash(key))] {
			continue
		}
		o, err := version.DecodeObject(it.Value())
		if err != nil {
			return errors.Join(err, it.Close())
		}
		e := entry{part: w.Part, key: append([]byte(nil), key...), digest: o.Digest(),
			stamp: ageOf(o)}
		if w.Kind == WorkObjects {
			e.object = append([]byte(nil), it.Value()...)
		}
		n := len(e.key) + len(e.object) + 20
		if size += n; size > pageBytes && len(w.Result.Entries) > 0 {
			w.Result.More = true
			break
		}
		w.Result.Entries = append(w.Result.Entries, e)
	}
	return it.Close()
}

// namedObjects reads the objects that Entries name.
func (r *Replica) namedObjects(w *Work) error {
	size := 0
	for _, e := range w.Entries {
		o, data, err := r.read(w.Part, e.key)
		if err != nil {
			return err
		}
		if data == nil {
			continue
		}
		if size += len(e.key) + len(data); size > pageBytes && len(w.Result.Entries) > 0 {
			w.Result.More = true
			break
		}
		w.Result.Entries = append(w.Result.Entries,
			entry{part: w.Part, key: e.key, digest: o.Digest(), object: data})
	}
	return nil
}

// scan lists the pairs of a partition in [Lower, Upper), tombstones too: they count in a merge. Or
// it makes the digest of that list.
func (r *Replica) scan(w *Work) error {
	lower, upper := dataRange(w.Part)
	if len(w.Lower) > 0 {
		lower = appendDataKey(nil, w.Part, w.Lower)
	}
	if len(w.Upper) > 0 {
		upper = appendDataKey(nil, w.Part, w.Upper)
	}
	it := r.store.Iter(lower, upper)
	size, count, mem, sum := 0, 0, arena{}, newPageSum()
	for it.Next() {
		key, object := it.Key()[dataHeadBytes:], it.Value()
		n := len(it.Key()) + len(object)
		if count > 0 && (size+n > pageBytes || count >= w.Limit) {
			w.Result.More = true
			break
		}
		size += n
		count++
		if w.Kind == WorkScanDigest {
			sum.add(key, object)
			continue
		}
		w.Result.Entries = append(w.Result.Entries, entry{
			part:   w.Part,
			key:    mem.copy(key),
			object: mem.copy(object),
		})
	}
	if w.Kind == WorkScanDigest {
		w.Result.Digest = sum.end(w.Result.More)
	}
	return it.Close()
}

// partitionOf reads the partition out of a key of the store.
func partitionOf(b []byte) ring.Partition { return ring.Partition(binary.BigEndian.Uint16(b)) }
