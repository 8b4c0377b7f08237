package replica

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"kvd/lsm"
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
	defaultPolicy    func(key []byte) version.Policy // for buckets without a rule
	firstIncarnation uint32                          // the incarnation at Open
	// treesSince is the incarnation since which Merkle trees have been persisted, or 0 if they are
	// not.
	treesSince uint32
	hasRemote  bool // see EngineStore.hasRemote

	placement atomic.Pointer[ring.Placement] // replaced by SetPlacement
	rules     atomic.Pointer[ring.Rules]     // replaced by SetRules

	incarnation      atomic.Uint32
	incarnationMu    sync.Mutex // held while a new incarnation is made durable
	treeState        treeState  // guarded by incarnationMu
	parts            [ring.Partitions]partition
	hints            HintCounts
	peerIncarnations peerIncarnations
	unsynced         unsyncedKeys
	voting           voterState
	lastStamp        atomic.Uint64 // last hybrid logical timestamp assigned
	objectsWritten   atomic.Uint64 // since Open
	catchingUp       atomic.Bool   // see SetCatchingUp
	disk             uint64        // disk ID; see SetDisk
}

// lock locks a partition and returns it. The caller unlocks partition.mu.
func (r *Replica) lock(part ring.Partition) *partition {
	p := &r.parts[part]
	p.mu.Lock()
	return p
}

// partition is the in-memory state of one partition. mu is held across a read and a write of the
// store, which may block on a cache miss or a write stall. It is never held across a sync.
type partition struct {
	mu  sync.Mutex
	seq uint64 // sequence number of the last dot
	// handedOffIn is the last incarnation in which the node deleted an object that it does not own.
	// The next write must raise the incarnation; see Replica.update.
	handedOffIn uint32

	// fence is the partition epoch of the current replicas, set when their topology is stored. Work
	// with an earlier epoch is rejected from then on. It is raised under mu.
	fence      atomic.Uint64
	fencedRoot atomic.Uint64 // Merkle root when fence was last raised
	// dropped is the partition epoch in which the node, as a previous owner, deleted the partition.
	dropped          uint64
	pendingReindexes atomic.Int32 // WorkRelist operations that have not yet succeeded

	merkle   merkleState
	acceptor acceptor
}

// Open returns the replica of node self, whose store must have been claimed with ClaimStore.
// incarnation comes from BeginIncarnation. policy applies to buckets without a rule.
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
		// No sync: the deletion cannot become durable before the data that preceded it.
		w.Result.Err = remove(r.store, catchingUpKey)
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

// TryReadInto is like TryRead, but also returns the encoded object. The results may alias room, a
// scratch buffer.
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

// Read returns the object of a key and its encoding, or zero values if there is none. It may block.
func (r *Replica) Read(part ring.Partition, key []byte) (version.Object, []byte, error) {
	data, err := r.store.Get(nil, DataKey(part, key))
	return decodeStored(data, err, part, key)
}

// decodeStored decodes the result of a Store.Get. A missing key yields the zero Object.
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

// doBackground executes the kinds of Work that no client request waits for and that need no sync.
func (r *Replica) doBackground(w *Work) error {
	switch w.Kind {
	case WorkHeirs:
		return r.retargetHints(w)
	case WorkRelist:
		return r.reindexPartition(w.Part)
	case WorkSums:
		return r.hashObjects(w)
	case WorkKeepTree:
		p := r.lock(w.Part)
		defer p.mu.Unlock()
		r.persistTree(w.Part)
		return nil
	case WorkEmpty:
		return r.purgeExpired(w)
	case WorkHolding:
		return r.countBucket(w)
	}
	return nil
}
