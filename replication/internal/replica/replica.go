package replica

import (
	"errors"
	"sync/atomic"

	"kvd/replication/ring"
	"kvd/replication/version"
)

// Replica executes [Work] on a [Store]. It dispatches each Work to one of its components, and
// coordinates those that involve several: applying a topology, building a Merkle tree and deleting
// a partition. Do is safe for concurrent use.
//
// It maintains three invariants. No dot is assigned twice. The Merkle tree of a partition reflects
// the applied writes. A hint is in the store before its write is acknowledged.
type Replica struct {
	// A component refers only to components that are listed before it.
	objects     objectStore
	incarnation incarnation
	voter       voter
	trees       treeStore
	hints       hintStore
	acceptor    acceptor
	tombstones  tombstoneIndex
	writer      writer

	catchingUp atomic.Bool // see SetCatchingUp
}

// Open returns the replica of node self, whose store must have been claimed with ClaimStore.
// number is the incarnation from BeginIncarnation. policy applies to buckets without a rule.
func Open(self ring.NodeID, store Store, p *ring.Placement, number uint32,
	policy func(key []byte) version.Policy) (*Replica, error) {
	r := new(Replica)
	objects, trees, in := &r.objects, &r.trees, &r.incarnation
	*r = Replica{
		objects:     objectStore{self: self, store: store, defaultPolicy: policy},
		incarnation: incarnation{store: store, first: number},
		voter:       voter{store: store},
		trees:       treeStore{objects: objects},
		hints:       hintStore{objects: objects, trees: trees, incarnation: in},
		acceptor:    acceptor{objects: objects, trees: trees},
		tombstones: tombstoneIndex{objects: objects, trees: trees, hints: &r.hints,
			acceptor: &r.acceptor, incarnation: in},
		writer: writer{objects: objects, trees: trees, hints: &r.hints, incarnation: in},
	}
	if s, isEngine := store.(EngineStore); isEngine {
		objects.hasRemote = s.hasRemote()
	}
	objects.placement.Store(p)
	objects.rules.Store(new(ring.Rules))
	in.current.Store(number)
	if err := errors.Join(r.writer.peers.load(store), r.voter.load(), objects.loadDropped(),
		r.acceptor.load()); err != nil {
		return nil, err
	}
	return r, r.hints.counts.load(store)
}

// Do executes w and makes its result visible. It reports whether the store must be synced before
// the operation that waits for w may continue.
func (r *Replica) Do(w *Work) (sync bool) {
	for i := range w.NumKeys() {
		w.KeyAt(i).Result = Result{}
	}
	sync = r.do(w)
	return r.writer.deferIfUnsynced(w) || sync
}

func (r *Replica) do(w *Work) (sync bool) {
	switch w.Kind {
	case WorkUpdate:
		w.Result.Err = r.writer.withStubs(w, (*writer).update)
		return w.Result.Err == nil
	case WorkMerge:
		w.Result.Err = r.writer.withStubs(w, (*writer).merge)
		return w.Result.Err == nil
	case WorkRead:
		w.Result.Err = r.objects.readOne(w)
		r.objects.failIfStale(w)
	case WorkHint:
		w.Result.Err = r.writer.storeHints(w)
		return w.Result.Err == nil
	case WorkHintScan:
		w.Result.Err = r.hints.page(w)
	case WorkHintDone:
		w.Result.Err = r.hints.removeDelivered(w)
	case WorkDigests, WorkObjects:
		w.Result.Gen = r.acceptor.parts[w.Part].gen.Load()
		w.Result.Err = r.objects.leafPage(w)
	case WorkBuild:
		w.Result.Err = r.buildTrees(w.Entries)
	case WorkDeleted:
		w.Result.Err = r.tombstones.page(w)
	case WorkAgreed:
		w.Result.Err = r.tombstones.recordAgreement(w)
	case WorkCheck:
		w.Result.Err = r.tombstones.check(w)
		return w.Result.Err == nil
	case WorkDrop:
		w.Result.Err = r.tombstones.purge(w)
	case WorkScan, WorkScanDigest:
		w.Result.Err = r.objects.scan(w)
		r.objects.failIfStale(w)
	case WorkIncarnation:
		w.Result.Err = r.incarnation.confirm(w.Number)
	case WorkCaughtUp:
		// No sync: the deletion cannot become durable before the data that preceded it.
		w.Result.Err = remove(r.objects.store, catchingUpKey)
	case WorkVote:
		sync, w.Result.Err = r.voter.vote(w)
	case WorkLacking:
		w.Result.Err = r.objects.missingPage(w)
		r.objects.failIfStale(w)
	case WorkLeave:
		w.Result.Err = r.dropPartitionPage(w)
		return w.Result.Err == nil
	case WorkTake:
		w.Result.Err = r.writer.receivePage(w)
		return w.Result.Err == nil
	case WorkAdopt:
		w.Result.Err = r.applyTopology(w)
		return w.Result.Err == nil && !w.Adopt.ToReserve
	case WorkFound:
		w.Result.Err = r.voter.storeBootstrapValue(w)
		return w.Result.Err == nil
	case WorkPledge:
		w.Result.Err = r.voter.storeRecoveryFence(w)
		return w.Result.Err == nil
	case WorkAnswer, WorkRecords, WorkTakeRecords, WorkTakeCopies, WorkDropRecords, WorkComplete:
		sync, w.Result.Err = r.acceptor.do(w)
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
	o, _, done, err = r.objects.tryRead(nil, part, key)
	return o, done, err
}

// TryReadInto is like TryRead, but also returns the encoded object. The results may alias buf, a
// scratch buffer.
func (r *Replica) TryReadInto(buf []byte, part ring.Partition, key []byte) (
	o version.Object, data []byte, done bool, err error,
) {
	return r.objects.tryRead(buf, part, key)
}

// Read returns the object of a key and its encoding, or zero values if there is none. It may block.
func (r *Replica) Read(part ring.Partition, key []byte) (version.Object, []byte, error) {
	return r.objects.read(part, key)
}

// doBackground executes the kinds of Work that no client request waits for and that need no sync.
func (r *Replica) doBackground(w *Work) error {
	switch w.Kind {
	case WorkHeirs:
		return r.hints.retarget(w)
	case WorkRelist:
		return r.tombstones.reindexPartition(w.Part)
	case WorkSums:
		return r.objects.hashObjects(w)
	case WorkKeepTree:
		p := r.objects.lock(w.Part)
		defer p.mu.Unlock()
		r.trees.persist(w.Part)
		return nil
	case WorkEmpty:
		return r.objects.purgeExpired(w)
	case WorkHolding:
		return r.objects.countBucket(w)
	}
	return nil
}
