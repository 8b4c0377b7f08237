package replica

import (
	"encoding/binary"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/sstable/prefetch"
)

// A stamp summarizes what a replica holds of the keys in one Merkle leaf. It is computed from
// memory. Replicas with equal stamps have the same objects in that leaf, so only one of them has to
// read a key from its store. Package settled explains what else a stamp must cover.

// Leaf names the Merkle leaf of a key.
type Leaf struct {
	Part     ring.Partition
	Index    uint8
	IsRecord bool // the key is in a linearizable bucket
}

// LeafOf returns the leaf of a key.
func LeafOf(key []byte, isRecord bool) Leaf {
	hash := ring.KeyHash(key)
	return Leaf{ring.PartitionOfHash(hash), uint8(ring.LeafOf(hash)), isRecord}
}

// Report is what a replica says about a leaf.
type Report struct {
	Stamp  uint64 // 0 if the leaf is changing, or the replica cannot vouch for it
	Copied uint64 // see cas.AcceptorState.Copied
}

// Report returns the state of a leaf in a partition epoch. It does not block.
func (r *Replica) Report(l Leaf, epoch uint64) Report {
	report, _ := r.report(l, epoch)
	return report
}

// PrefetchLeaf prepares a Report. The trees exceed the CPU's caches, and the lock in each Report
// would make the misses of a batch follow each other.
func (r *Replica) PrefetchLeaf(l Leaf) {
	if tree := r.trees.parts[l.Part].lastRead.Load(); tree != nil {
		prefetch.Slice(tree.LeafMemory(int(l.Index)))
	}
}

// lockAttempts outlasts another call of report, but not a write.
const lockAttempts = 32

// report also returns the generation of the keys without a record; see cas.Record.Revision.
func (r *Replica) report(l Leaf, epoch uint64) (_ Report, generation uint64) {
	// The objects of a write are visible before the tree has them, but only under this lock.
	p := &r.objects.parts[l.Part]
	for attempt := 1; !p.mu.TryLock(); attempt++ {
		if attempt == lockAttempts {
			return Report{}, 0
		}
	}
	defer p.mu.Unlock()

	tree := &r.trees.parts[l.Part]
	if !tree.built || epoch < p.fence.Load() {
		return Report{}, 0
	}
	var sum ring.LeafSum
	if tree.tree != nil {
		sum = tree.tree.Leaf(int(l.Index))
	}
	if tree.lastRead.Load() != tree.tree {
		tree.lastRead.Store(tree.tree)
	}

	var report Report
	var commitAt cas.At
	if l.IsRecord {
		s := &r.acceptor.parts[l.Part]
		isCommitting := s.commit.Load() == commitUnread || s.committing.has(l.Index)
		isUnsynced := s.unsynced.has(l.Index, r.acceptor.syncs.done.Load())
		if !s.promise.Whole || isCommitting || isUnsynced {
			return Report{}, 0
		}
		report.Copied = s.promise.Copied
		commitAt = s.commitAt
		generation = s.promise.Gen + r.objects.floorsOf(l.Part).Generation()
	}

	var b [36]byte
	binary.LittleEndian.PutUint64(b[0:], sum.Hash)
	binary.LittleEndian.PutUint64(b[8:], epoch)
	binary.LittleEndian.PutUint64(b[16:], generation)
	binary.LittleEndian.PutUint64(b[24:], uint64(commitAt))
	binary.LittleEndian.PutUint32(b[32:], sum.Count)
	report.Stamp = max(xxhash.Sum64(b[:]), 1)
	return report, generation
}

// leafSet is a set of the leaves of one partition.
type leafSet [ring.Leaves / 64]uint64

func (s *leafSet) has(leaf uint8) bool { return s[leaf/64]&(1<<(leaf%64)) != 0 }

func (s *leafSet) add(key []byte) {
	leaf := ring.LeafOf(ring.KeyHash(key))
	s[leaf/64] |= 1 << (leaf % 64)
}

// leavesChangedBy returns the leaves whose keys a commit record may give a later state than their
// own records have.
func leavesChangedBy(commit *cas.Record) (leaves leafSet) {
	floors, _, _ := floor.Cut(commit.Value)
	content, err := cas.DecodeCommit(commit.Value)
	if err != nil || (len(floors.Floors) > 0 && !floors.IsChosen) {
		for i := range leaves {
			leaves[i] = ^uint64(0)
		}
	}
	for _, w := range content.Writes() {
		leaves.add(w.Key)
	}
	return leaves
}

// syncCounter numbers the syncs of the store.
type syncCounter struct{ begun, done atomic.Uint64 }

// BeginSync must precede a sync of the store. Pass the result to EndSync if that has succeeded
// with the durability lsm.Sync.
func (r *Replica) BeginSync() uint64 { return r.acceptor.syncs.begun.Add(1) }

// EndSync notes that all records that were visible at BeginSync are durable.
func (r *Replica) EndSync(number uint64) { raiseTo(&r.acceptor.syncs.done, number) }

// unsyncedLeaves has the leaves of a partition with records that may not be durable. Two sets
// suffice while one sync runs at a time.
type unsyncedLeaves struct {
	older, newer     leafSet
	olderAt, newerAt uint64 // the sync that makes each set durable
}

// has reports whether a leaf awaits a later sync than done.
func (u *unsyncedLeaves) has(leaf uint8, done uint64) bool {
	return (u.newerAt > done && u.newer.has(leaf)) || (u.olderAt > done && u.older.has(leaf))
}

// add must follow the write of a record.
func (u *unsyncedLeaves) add(key []byte, syncs *syncCounter) {
	if next := syncs.begun.Load() + 1; next != u.newerAt {
		if u.olderAt <= syncs.done.Load() {
			u.older = leafSet{}
		}
		for i := range u.older {
			u.older[i] |= u.newer[i]
		}
		u.olderAt = u.newerAt
		u.newer, u.newerAt = leafSet{}, next
	}
	u.newer.add(key)
}
