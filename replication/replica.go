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
	// Fixed after Open.
	self             ring.NodeID
	store            Store
	defaultPolicy    func(key []byte) version.Policy // of buckets without a rule
	firstIncarnation uint32                          // the incarnation with which it began
	treesSince       uint32                          // trees are kept since that life; 0: they are not
	hasRemote        bool                            // see EngineStore.hasRemote

	placement atomic.Pointer[ring.Placement] // the core exchanges it
	rules     atomic.Pointer[ring.Rules]     // likewise

	incarnation      atomic.Uint32
	incarnationMu    sync.Mutex // held while another one becomes durable
	treeState        treeState  // under raising
	parts            [ring.Partitions]partition
	hints            HintCounts
	peerIncarnations peerIncarnations
	unsynced         unsyncedKeys
	voting           voterState
	lastStamp        atomic.Uint64 // the last one given out
	objectsWritten   atomic.Uint64 // objects written
	catchingUp       atomic.Bool   // the core's: of some partition reads do not count
	disk             uint64        // its number; the core's, before any work
}

// partition is what a replica keeps in memory of one partition. mu is held for a read and a write
// of the store, which wait for a disk when a read misses the cache and while commits are slowed
// down, never for a sync.
type partition struct {
	mu          sync.Mutex
	seq         uint64 // of the last dot
	handedOffIn uint32 // the incarnation in which an object that was kept for others was last dropped

	// fence is the stamp of the present owners, once the topology that names them is in the store.
	// Work of an earlier stamp is refused from then on. It is raised under mu.
	fence            atomic.Uint64
	fencedRoot       atomic.Uint64 // root of the tree when the fence was last raised
	dropped          uint64        // the stamp under which what this node had as an owner before was dropped
	pendingReindexes atomic.Int32  // times that the deleted keys are to be listed and were not

	merkle   merkleState
	acceptor acceptor
}

// merkleState is the tree of a partition. It has a lock of its own, which is held for no disk and
// taken behind that of the partition: the core asks for roots, and all requests wait for the core.
// Tree, tracked and built are changed under both locks.
type merkleState struct {
	mu        sync.Mutex
	tree      *ring.Tree // of what has been written since tracked, all of it once built; nil: empty
	tracked   bool
	built     bool
	persisted bool   // the store has its leaves; under the lock of the partition
	discards  int    // how often it was let go of: what is being made then counts no more
	root      uint64 // of tree, when fresh
	rootValid bool
	changedAt int64 // time of day, ms, of the last change
}

func Open(self ring.NodeID, store Store, p *ring.Placement, incarnation uint32,
	policy func(key []byte) version.Policy) (*Replica, error) {
	r := &Replica{self: self, store: store, defaultPolicy: policy, firstIncarnation: incarnation}
	if s, isEngine := store.(EngineStore); isEngine {
		r.hasRemote = s.hasRemote()
	}
	r.placement.Store(p)
	r.rules.Store(new(ring.Rules))
	r.incarnation.Store(incarnation)
	if err := errors.Join(r.peerIncarnations.load(store), r.voting.load(store), r.loadDropped(),
		r.loadPromises()); err != nil {
		return nil, err
	}
	return r, r.hints.load(store)
}

// Do executes w and makes its result visible. It reports whether the store must be synced before
// the operation that waits for w may continue.
func (r *Replica) Do(w *Work) (sync bool) {
	for i := range w.NumKeys() {
		w.KeyAt(i).Result = Result{}
	}
	sync = r.do(w)
	return r.deferIfUnsynced(w) || sync
}

func (r *Replica) do(w *Work) (sync bool) {
	switch w.Kind {
	case WorkUpdate:
		w.Result.Err = r.writeWithStubs(w, (*Replica).update)
		return w.Result.Err == nil
	case WorkMerge:
		w.Result.Err = r.writeWithStubs(w, (*Replica).merge)
		return w.Result.Err == nil
	case WorkRead:
		w.Result.Err = r.readOne(w)
		r.checkStamp(w)
	case WorkHint:
		w.Result.Err = r.storeHints(w)
		return w.Result.Err == nil
	case WorkHintScan:
		w.Result.Err = r.hintPage(w)
	case WorkHintDone:
		w.Result.Err = r.hintDone(w)
	case WorkDigests, WorkObjects:
		w.Result.Gen = r.parts[w.Part].acceptor.gen.Load()
		w.Result.Err = r.leafPage(w)
	case WorkBuild:
		w.Result.Err = r.buildTrees(w.Entries)
	case WorkDeleted:
		w.Result.Err = r.tombstonePage(w)
	case WorkAgreed:
		w.Result.Err = r.recordAgreement(w)
	case WorkCheck:
		w.Result.Err = r.checkTombstones(w)
		return w.Result.Err == nil
	case WorkDrop:
		w.Result.Err = r.purgeTombstones(w)
	case WorkScan, WorkScanDigest:
		w.Result.Err = r.scan(w)
		r.checkStamp(w)
	case WorkIncarnation:
		w.Result.Err = r.confirmIncarnation(w.Number)
	case WorkCaughtUp:
		w.Result.Err = r.caughtUp()
	case WorkVote:
		sync, w.Result.Err = r.vote(w)
	case WorkLacking:
		w.Result.Err = r.missingPage(w)
		r.checkStamp(w)
	case WorkLeave:
		w.Result.Err = r.dropPartitionPage(w)
		return w.Result.Err == nil
	case WorkTake:
		w.Result.Err = r.receivePage(w)
		return w.Result.Err == nil
	case WorkAdopt:
		w.Result.Err = r.applyTopology(w)
		return w.Result.Err == nil && !w.Adopt.ToReserve
	case WorkFound:
		w.Result.Err = r.storeBootstrapValue(w)
		return w.Result.Err == nil
	case WorkPledge:
		w.Result.Err = r.storeRecoveryFence(w)
		return w.Result.Err == nil
	case WorkAnswer, WorkRecords, WorkTakeRecords, WorkTakeCopies, WorkDropRecords, WorkComplete:
		sync, w.Result.Err = r.doPaxos(w)
	default:
		w.Result.Err = r.doBackground(w)
	}
	return sync
}

// TryRead returns the object of a key, or the zero Object if there is none. done is false if the
// read would block on disk I/O.
func (r *Replica) TryRead(part ring.Partition, key []byte) (
	o version.Object, done bool, err error,
) {
	o, _, done, err = r.TryReadInto(nil, part, key)
	return o, done, err
}

// TryReadInto is read, unless that would have to wait for a disk. What it returns may be in room.
func (r *Replica) TryReadInto(room []byte, part ring.Partition, key []byte) (
	o version.Object, data []byte, done bool, err error,
) {
	name := AppendDataKey(slices.Grow(room, DataHeadBytes+len(key)), part, key)
	data, done, err = r.store.TryGet(name[len(name):], name)
	if !done {
		return version.Object{}, nil, false, nil
	}
	o, data, err = decodeStored(data, err, part, key)
	return o, data, true, err
}

// Read returns the object of a key, also as it is stored.
func (r *Replica) Read(part ring.Partition, key []byte) (version.Object, []byte, error) {
	data, err := r.store.Get(nil, DataKey(part, key))
	return decodeStored(data, err, part, key)
}

func DataKey(part ring.Partition, key []byte) []byte {
	return AppendDataKey(make([]byte, 0, DataHeadBytes+len(key)), part, key)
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

// buildTrees makes the trees of some partitions.
func (r *Replica) buildTrees(parts []Entry) error {
	var errs []error
	for _, e := range parts {
		errs = append(errs, r.buildTree(e.Part))
	}
	return errors.Join(errs...)
}

// buildTree makes the tree of a partition. Writes go on meanwhile: from the moment of the snapshot
// the tree takes what changes, and what the snapshot holds is added at the end, which commutes.
func (r *Replica) buildTree(part ring.Partition) error {
	p := &r.parts[part]
	p.mu.Lock()
	forgets, begins := p.merkle.beginBuild()
	if !begins {
		p.mu.Unlock()
		return nil
	}
	it := r.store.Iter(DataRange(part))
	p.mu.Unlock()

	var sum *ring.Tree
	var failed error
	var tombstones reindexQueue
	for it.Next() {
		o, err := version.DecodeObject(it.Value())
		if err != nil {
			failed = err
			break
		}
		if sum == nil {
			sum = new(ring.Tree)
		}
		key := it.Key()[DataHeadBytes:]
		sum.Update(ring.LeafOf(ring.KeyHash(key)), 0, EntryHashOf(key, &o))
		if o.Deleted() && r.collectsTombstones(part) {
			if failed = tombstones.add(r, part, key); failed != nil {
				break
			}
		}
	}
	err := errors.Join(failed, it.Close(), tombstones.flush(r, part))
	p.mu.Lock()
	defer p.mu.Unlock()
	p.merkle.finishBuild(forgets, sum, err)
	r.persistTree(part)
	return err
}

// beginBuild tells whether the tree has to be built, and takes in what changes from now on.
func (s *merkleState) beginBuild() (forgets int, begins bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	before := s.tracked
	s.tracked = true
	return s.discards, !before
}

// finishBuild adds what was there when tracking began, unless it could not be read.
func (s *merkleState) finishBuild(forgets int, sum *ring.Tree, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.discards != forgets: // the partition was dropped meanwhile
		return
	case err != nil:
		s.tree, s.tracked = nil, false
		return
	case s.tree == nil:
		s.tree = sum
	case sum != nil:
		s.tree.Join(sum)
	}
	s.built, s.rootValid = true, false
}

func DataRange(part ring.Partition) (lower, upper []byte) {
	lower = AppendDataKey(nil, part, nil)
	return lower, PrefixEnd(lower)
}

// Tree returns a copy of the tree of a partition, nil while there is none, and the time of day
// in ms at which the partition last changed.
func (r *Replica) Tree(part ring.Partition) (*ring.Tree, int64) {
	s := &r.parts[part].merkle
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.built {
		return nil, s.changedAt
	}
	t := new(ring.Tree)
	if s.tree != nil {
		*t = *s.tree
	}
	return t, s.changedAt
}

// ObjectCount counts the entries of all trees.
func (r *Replica) ObjectCount() (n int) {
	for i := range r.parts {
		s := &r.parts[i].merkle
		s.mu.Lock()
		if s.tree != nil && s.built {
			n += s.tree.Entries()
		}
		s.mu.Unlock()
	}
	return n
}

// UnknownRoot is the root of a partition that has no tree because it cannot be read: not that of
// one that holds nothing.
const UnknownRoot = math.MaxUint64

// Root is the root of the tree of a partition; 0 for one that holds nothing.
func (r *Replica) Root(part ring.Partition) uint64 {
	s := &r.parts[part].merkle
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case !s.built:
		return UnknownRoot
	case s.tree == nil:
		return 0
	}
	if !s.rootValid {
		s.root, s.rootValid = s.tree.Root(), true
	}
	return s.root
}

// PageBytes bounds the objects of a page, but a page has at least one entry. See MaxPageBytes.
const PageBytes = 192 << 10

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
		return r.readNamedObjects(w)
	}
	lower, upper := DataRange(w.Part)
	if len(w.After) > 0 {
		lower = append(AppendDataKey(nil, w.Part, w.After), 0)
	}
	it := r.store.Iter(lower, upper)
	size := 0
	for it.Next() {
		key := it.Key()[DataHeadBytes:]
		if !w.Leaves[ring.LeafOf(ring.KeyHash(key))] {
			continue
		}
		o, err := version.DecodeObject(it.Value())
		if err != nil {
			return errors.Join(err, it.Close())
		}
		e := Entry{Part: w.Part, Key: append([]byte(nil), key...), Digest: o.Digest(),
			Stamp: ageOf(o)}
		if w.Kind == WorkObjects {
			e.Object = append([]byte(nil), it.Value()...)
		}
		n := len(e.Key) + len(e.Object) + 20
		if size += n; size > PageBytes && len(w.Result.Entries) > 0 {
			w.Result.More = true
			break
		}
		w.Result.Entries = append(w.Result.Entries, e)
	}
	return it.Close()
}

// readNamedObjects reads the objects that Entries name.
func (r *Replica) readNamedObjects(w *Work) error {
	size := 0
	for _, e := range w.Entries {
		o, data, err := r.Read(w.Part, e.Key)
		if err != nil {
			return err
		}
		if data == nil {
			continue
		}
		if size += len(e.Key) + len(data); size > PageBytes && len(w.Result.Entries) > 0 {
			w.Result.More = true
			break
		}
		w.Result.Entries = append(w.Result.Entries,
			Entry{Part: w.Part, Key: e.Key, Digest: o.Digest(), Object: data})
	}
	return nil
}

// scan lists the pairs of a partition in [Lower, Upper), tombstones too: they count in a merge. Or
// it makes the digest of that list.
func (r *Replica) scan(w *Work) error {
	lower, upper := DataRange(w.Part)
	if len(w.Lower) > 0 {
		lower = AppendDataKey(nil, w.Part, w.Lower)
	}
	if len(w.Upper) > 0 {
		upper = AppendDataKey(nil, w.Part, w.Upper)
	}
	it := r.store.Iter(lower, upper)
	size, count, mem, sum := 0, 0, Arena{}, NewPageDigest()
	for it.Next() {
		key, object := it.Key()[DataHeadBytes:], it.Value()
		n := len(it.Key()) + len(object)
		if count > 0 && (size+n > PageBytes || count >= w.Limit) {
			w.Result.More = true
			break
		}
		size += n
		count++
		if w.Kind == WorkScanDigest {
			sum.Add(key, object)
			continue
		}
		w.Result.Entries = append(w.Result.Entries, Entry{
			Part:   w.Part,
			Key:    mem.Copy(key),
			Object: mem.Copy(object),
		})
	}
	if w.Kind == WorkScanDigest {
		w.Result.Digest = sum.Finish(w.Result.More)
	}
	return it.Close()
}

// DecodePartition reads the partition out of a key of the store.
func DecodePartition(b []byte) ring.Partition { return ring.Partition(binary.BigEndian.Uint16(b)) }
