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

// objectStore reads the objects in a Store, and holds what all components of a Replica share: the
// placement, the bucket rules, the locks of the partitions and the journal.
// It is unrelated to an object store such as S3, which holds remote SSTables.
type objectStore struct {
	// Fixed after Open.
	self          ring.NodeID
	store         Store
	defaultPolicy func(key []byte) version.Policy // for buckets without a rule
	hasRemote     bool                            // see EngineStore.hasRemote

	placement  atomic.Pointer[ring.Placement] // replaced by Replica.SetPlacement
	rules      atomic.Pointer[ring.Rules]     // replaced by Replica.SetRules
	written    atomic.Uint64                  // object writes since Open, except streamed ones
	streamed   atomic.Uint64                  // streamed objects written since Open
	indexBytes atomic.Int64                   // estimated size of the tombstone index
	parts      [ring.Partitions]partition
	journal    Journal

	promotions PromotionReserve // space for ending a mirror on a full disk; see promotion.go
}

// partition is the in-memory state of one partition. mu guards the fields that are not atomic, and
// serializes the writes of the partition's objects and of all records derived from them. It is held
// across a read and a write of the store, which may block on a cache miss or a write stall. It is
// held across syncs only when writer.update raises the incarnation, and while an ingestion commits.
//
// A dot identifies a write by an actor and a sequence number. An actor is one incarnation of a
// node, and the incarnation is a number that rises at least with each restart; see actor.go.
//
// Each topology has a number, its epoch. The partition epoch is the epoch in which the owners of
// the partition last changed. Each Work, a storage operation, carries it in the field Epoch.
type partition struct {
	mu  sync.Mutex
	seq uint64 // dots assigned since the start
	// lastDot is set only by assertNewDots.
	lastDot uint64
	// handedOffIn is the last incarnation in which the node deleted an object that it does not own.
	// The actors up to that incarnation must assign no more dots; see writer.update and actor.go.
	handedOffIn uint32

	// fence is the partition epoch of the current replicas, set when their topology is stored. Work
	// with an earlier epoch is rejected from then on. It is raised under mu.
	fence      atomic.Uint64
	fencedRoot atomic.Uint64 // Merkle root when fence was last raised
	// dropped is the partition epoch in which the node, as a previous owner, deleted the partition.
	dropped uint64

	floors     atomic.Pointer[floorState]    // replaced under mu; see objectStore.floorsOf
	scanned    atomic.Pointer[scannedCommit] // see Span.readCommit
	isSweeping atomic.Bool                   // a Sweep is in progress; see floorwork.go
	overflow   indexOverflow                 // of the tombstone index; see tombstonespace.go
}

// isLeaving reports whether this node is a member that must no longer store data.
func (st *objectStore) isLeaving() bool {
	m, isMember := st.placement.Load().Member(st.self)
	return isMember && m.State != ring.Full && m.State != ring.Joining
}

// retains reports whether this node keeps a partition's objects even if they have no hints: it
// receives the partition's writes, or is a previous owner that has not deleted it yet. The caller
// holds the partition's lock.
func (st *objectStore) retains(part ring.Partition) bool {
	place := st.placement.Load()
	move := place.Move(part)
	if place.Writes(st.self, part) {
		return true
	}
	// Left lists the previous owners that the topology still expects to delete the partition, and
	// Since is its partition epoch. If dropped equals that epoch, this node has already done so.
	hasLeft := move != nil && slices.Contains(move.Left, st.self)
	return hasLeft && st.parts[part].dropped != move.Since
}

// lock locks a partition and returns it. The caller unlocks partition.mu.
func (st *objectStore) lock(part ring.Partition) *partition {
	p := &st.parts[part]
	p.mu.Lock()
	return p
}

// tryRead is like read, but done is false if it would block on disk I/O. The results may alias buf,
// a scratch buffer.
func (st *objectStore) tryRead(buf []byte, part ring.Partition, key []byte) (
	o version.Object, data []byte, done bool, err error,
) {
	name := AppendDataKey(slices.Grow(buf, DataHeadBytes+len(key)), part, key)
	data, done, err = st.store.TryGet(name[len(name):], name)
	if !done {
		return version.Object{}, nil, false, nil
	}
	o, data, err = decodeStored(data, err, part, key)
	return o, data, true, err
}

// read returns the object of a key and its encoding, or zero values if there is none. It may block.
func (st *objectStore) read(part ring.Partition, key []byte) (version.Object, []byte, error) {
	data, err := st.store.Get(nil, DataKey(part, key))
	return decodeStored(data, err, part, key)
}

// decodeStored decodes the result of a Store.Get. A missing key yields the zero Object.
func decodeStored(data []byte, err error, part ring.Partition, key []byte) (
	version.Object, []byte, error,
) {
	return decodeStoredIn(nil, data, err, part, key)
}

// decodeStoredIn is like decodeStored, but takes memory from a.
func decodeStoredIn(a *version.Arena, data []byte, err error, part ring.Partition, key []byte) (
	version.Object, []byte, error,
) {
	if errors.Is(err, lsm.ErrNotFound) {
		return version.Object{}, nil, nil
	}
	if err != nil {
		return version.Object{}, nil, err
	}
	o, err := a.DecodeObject(data)
	if err != nil {
		return version.Object{}, nil, fmt.Errorf("%w: partition %d, key %q", err, part, key)
	}
	return o, data, nil
}

// updateIndexes adds to b the changes of the tombstone and expiry indexes that follow from
// replacing old with next.
func (st *objectStore) updateIndexes(b *lsm.Batch, part ring.Partition, key []byte, old,
	next *version.Object) {
	indexExpiry(b, part, key, old, next)
	switch wasTombstone, isTombstone := isPurgeable(key, old), isPurgeable(key, next); {
	case wasTombstone == isTombstone || !st.collectsTombstones(part):
	// The index entry stays as it is, or another owner keeps the index.
	case isTombstone:
		st.indexTombstone(b, part, key)
	default:
		st.indexBytes.Add(-indexEntryBytes(key))
		b.Delete(TombstoneKey(part, key))
	}
}

// inLockedChunks calls fn with successive chunks of w.Entries and an empty batch, holding the
// partition's lock for each call. Between chunks it releases the lock and yields, so that
// background work delays requests only briefly. It calls fn once if there are no entries.
func (st *objectStore) inLockedChunks(w *Work, fn func(entries []Entry, b *lsm.Batch) error) error {
	doChunk := func(entries []Entry) error {
		if w.Job != JobDropPartition && w.Job != JobRecordAgreement { // these read no objects
			if err := st.prefetchAllRemote(w.Part, entries); err != nil {
				return err
			}
		}
		p := st.lock(w.Part)
		defer p.mu.Unlock()
		return fn(entries, new(lsm.Batch))
	}

	if len(w.Entries) == 0 {
		return doChunk(nil)
	}

	for chunk := range slices.Chunk(w.Entries, lockedObjects) {
		if err := doChunk(chunk); err != nil {
			return err
		}
		w.yield()
	}
	return nil
}

// waitForWriters returns when every write that held the lock of a partition has finished.
func (st *objectStore) waitForWriters() {
	for part := range ring.Partition(ring.Partitions) {
		st.lock(part).mu.Unlock()
	}
}

// checkRead returns the outcome of a read that ended with err. It fails a read during which the
// partition's replicas changed, because the partition may have been deleted.
func (st *objectStore) checkRead(w *Work, err error) error {
	if err == nil && st.isStale(w) {
		return ErrStale
	}
	return err
}

// isStale reports whether the replicas of w's partition have changed since w was created.
func (st *objectStore) isStale(w *Work) bool { return w.Epoch < st.parts[w.Part].fence.Load() }
