package replica

import (
	"bytes"
	"encoding/binary"
	"maps"
	"math"
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/internal/invariants"
	"kvd/replication/version"
)

// An incarnation is a number that increases with each start of a node. It is part of every dot, the
// unique ID that the node assigns to a write, so a repeated incarnation could give two writes the
// same dot. The number is therefore durable before it is used. A node that starts with an empty
// disk cannot know its earlier numbers. It takes one from the wall clock, and confirms it with its
// peers before it writes.

// These markers are set in a store that starts empty, and survive restarts. freshKey remains until
// the node has confirmed its incarnation with its peers. catchingUpKey remains until it has
// received the data that it may have lost.
var (
	freshKey      = []byte{MetaPrefix, 'f'}
	catchingUpKey = []byte{MetaPrefix, 'b'}
)

// Startup is what a node knows about its store when an incarnation begins.
type Startup struct {
	Incarnation uint32
	Fresh       bool   // Incarnation may be a repeat; ask peers before writing
	Empty       bool   // the store has no data
	CatchingUp  bool   // data of an earlier incarnation may be missing
	IsCopied    bool   // see isCopiedWhileCatchingUp; only Start sets it
	previous    uint32 // the incarnation that the store had
	treeState   treeState
	Trees       []StoredTree // of the previous incarnation
}

// BeginIncarnation chooses the incarnation that follows last, makes it durable, and loads the
// persisted Merkle trees. database is the ID of the store.
func BeginIncarnation(s Store, last uint32, database uint64, wallMillis int64) (start Startup,
	err error) {
	// A topology that was stored outside the engine on a full disk must be moved back first,
	// because that invalidates the persisted trees; see reserve.go.
	if err := recoverReserved(s); err != nil {
		return start, err
	}

	start.previous = last
	start.Incarnation = nextIncarnation(last, wallMillis)
	if invariants.Enabled {
		invariants.Assert(start.Incarnation > last || last == math.MaxUint32,
			"each start has a later incarnation, so its dots are new")
	}
	start.treeState = treeState{since: storedTreesSince(s, last, database), database: database}
	if start.treeState.since > 0 {
		start.Trees = ReadTrees(s, []byte{TreePrefix}, start.treeState.since)
	}
	// Without valid trees, persisting starts anew in this incarnation; see merklestore.go.
	if len(start.Trees) == 0 {
		start.treeState.since = start.Incarnation
	}

	var b lsm.Batch
	start.treeState.putIn(&b, start.Incarnation)
	b.Put(IncarnationKey, binary.BigEndian.AppendUint32(nil, start.Incarnation))
	if last == 0 { // a first start, or the disk was lost
		b.Put(freshKey, nil)
		b.Put(catchingUpKey, nil)
		start.Fresh = true
		start.Empty = true
		start.CatchingUp = true
		return start, ApplySynced(s, &b)
	}

	b.Delete(legacyTreesKey)
	start.Fresh, err = HasKey(s, freshKey)
	if err != nil {
		return start, err
	}

	start.CatchingUp, err = HasKey(s, catchingUpKey)
	if err != nil {
		return start, err
	}
	return start, ApplySynced(s, &b)
}

// incarnation holds the node's incarnation number, which is durable before it is used.
type incarnation struct {
	store   Store
	first   uint32 // the number at Open
	current atomic.Uint32
	// lostUpTo is the latest incarnation whose writes may have been lost; see actor.go.
	lostUpTo atomic.Uint32

	// mu is held while a new number is made durable. It is acquired after partition.mu.
	mu sync.Mutex
	// treeState is guarded by mu, because its stored record names the current incarnation.
	treeState treeState
}

// setTreesSince stores which persisted Merkle trees the next start may use; see treeState.since.
func (in *incarnation) setTreesSince(since uint32) error {
	in.mu.Lock()
	defer in.mu.Unlock()
	if since == in.treeState.since {
		return nil
	}
	next := treeState{since: since, database: in.treeState.database}
	var b lsm.Batch
	next.putIn(&b, in.current.Load())
	err := applyMetadata(in.store, &b)
	if err == nil {
		in.treeState = next
	}
	return err
}

// MarkCaughtUp records that the node has caught up. Batches become durable in order, so a crash
// cannot keep this record and lose the data that the node has received.
func MarkCaughtUp(s Store) error {
	var b lsm.Batch
	b.Delete(catchingUpKey)
	return ApplySynced(s, &b)
}

// ConfirmIncarnation returns the job that durably raises the incarnation to n, which no earlier run
// has used. The node must first have asked its peers for its earlier incarnations.
func ConfirmIncarnation(n uint32, done func(error)) *Work {
	run := func(r *Replica, _ *Work) error { return r.incarnation.confirm(n) }
	return newJob(JobConfirmIncarnation, run, done)
}

func (in *incarnation) confirm(n uint32) error {
	in.lostUpTo.Store(n - 1) // the disk is new, or older than the peers remember
	if err := in.raise(n); err != nil {
		return err
	}
	var b lsm.Batch
	b.Delete(freshKey)
	return ApplySynced(in.store, &b)
}

// raise makes n durable and then adopts it as the incarnation, if n is greater than the
// current one.
func (in *incarnation) raise(n uint32) error {
	in.mu.Lock()
	defer in.mu.Unlock()
	if n <= in.current.Load() {
		return nil
	}
	var b lsm.Batch
	b.Put(IncarnationKey, binary.BigEndian.AppendUint32(nil, n))
	in.treeState.putIn(&b, n)
	if err := ApplySynced(in.store, &b); err != nil {
		return err
	}
	in.current.Store(n)
	return nil
}

// peerIncarnations holds the latest incarnation of each other node that has a dot in this store. A
// node that has lost its disk asks its peers for that number, and a peer may have restarted in the
// meantime. The first object with a dot of an incarnation is therefore stored in the same batch as
// a record of that incarnation.
type peerIncarnations struct {
	known atomic.Pointer[map[uint32]uint32] // by node number; copy-on-write
	mu    sync.Mutex                        // serializes replacements of known
}

// peerIncarnationPrefix is followed by node u32 and incarnation u32, and has no value. Each
// incarnation has its own key, so that the order of concurrent writes does not matter.
var peerIncarnationPrefix = []byte{MetaPrefix, 'l'}

func (p *peerIncarnations) load(s Store) error {
	all := make(map[uint32]uint32)
	it := s.Iter(peerIncarnationPrefix, PrefixEnd(peerIncarnationPrefix))
	for it.Next() {
		if k := it.Key()[len(peerIncarnationPrefix):]; len(k) == 8 {
			node := binary.BigEndian.Uint32(k)
			all[node] = max(all[node], binary.BigEndian.Uint32(k[4:]))
		}
	}
	p.known.Store(&all)
	return it.Close()
}

// of returns the latest known incarnation of a node, or 0.
func (p *peerIncarnations) of(node uint32) uint32 { return (*p.known.Load())[node] }

// stageIncarnations adds a record to b for each incarnation in c that is not yet known. The caller
// passes the result to peerIncarnations.learn after b has been applied.
func (wr *writer) stageIncarnations(b *lsm.Batch, c version.Clock) (actors []version.Actor) {
	for _, d := range c.Writes() {
		node := d.Actor.Node()
		n := d.Actor.Incarnation()
		if n > wr.peers.of(node) && node != wr.objects.self.Number() {
			key := binary.BigEndian.AppendUint32(bytes.Clone(peerIncarnationPrefix), node)
			b.Put(binary.BigEndian.AppendUint32(key, n), nil)
			actors = append(actors, d.Actor)
		}
	}
	return actors
}

// learn adds the result of stageIncarnations to the incarnations in memory.
func (p *peerIncarnations) learn(actors []version.Actor) {
	if len(actors) == 0 {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	all := maps.Clone(*p.known.Load())
	for _, a := range actors {
		all[a.Node()] = max(all[a.Node()], a.Incarnation())
	}
	p.known.Store(&all)
}

// nextIncarnation returns the successor of last, but at least the wall clock in seconds. The clock
// keeps a node that has lost its disk from repeating an earlier incarnation.
func nextIncarnation(last uint32, wallMillis int64) uint32 {
	seconds := uint32(max(wallMillis/1000, 1))
	return max(last+1, seconds)
}

// isCopiedWhileCatchingUp reports whether the store was copied from a disk that had started empty
// and was still catching up. A disk that has started empty is allowed to replace the recorded disk
// of a member, but a copy is not. Both the original and the copy have catchingUpKey, so its
// presence does not tell them apart. The first call therefore stores the disk ID as the value of
// catchingUpKey. A later call that finds the ID of another disk there is running on a copy.
func isCopiedWhileCatchingUp(s Store, start Startup, disk uint64) (bool, error) {
	if !start.CatchingUp || disk == 0 {
		return false, nil
	}
	recorded, err := s.Get(nil, catchingUpKey)
	if err != nil || len(recorded) == DiskIDBytes {
		return err == nil && binary.BigEndian.Uint64(recorded) != disk, err
	}
	return false, put(s, catchingUpKey, binary.BigEndian.AppendUint64(nil, disk))
}
