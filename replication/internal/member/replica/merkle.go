package replica

import (
	"errors"
	"math"
	"sync"
	"sync/atomic"

	"kvd/replication/ring"
	"kvd/replication/version"
)

// merkleState is the in-memory Merkle tree of a partition, with which anti-entropy compares
// replicas. A tree is first tracked, which means that every write updates it. It is built once the
// objects that existed before have been added, and it is persisted once the store has its leaves.
//
// The event loop reads roots, and every request waits for the event loop, so the tree has its own
// mutex that is never held across I/O. It is acquired after partition.mu. Changing tree, tracked,
// built or isUnused requires both locks.
type merkleState struct {
	mu        sync.Mutex
	tree      *ring.Tree // writes since tracking began, everything once built; nil if empty
	tracked   bool
	built     bool
	persisted bool   // the store has the leaves; guarded by partition.mu
	discards  int    // calls of discard; a change invalidates a running build
	root      uint64 // cached root of tree, if rootValid
	rootValid bool
	changedAt int64 // wall clock of the last change, in Unix milliseconds
	isUnused  bool  // the store was empty at Open, and no object was written since

	lastRead atomic.Pointer[ring.Tree] // only for Replica.PrefetchLeaf

	pendingReindexes atomic.Int32 // unfinished rebuilds of the tombstone index
}

// BuildTrees returns the job that builds the Merkle trees of parts. It continues after an error.
func BuildTrees(parts []ring.Partition, done func(error)) *Work {
	return newJob(JobBuildTrees, func(r *Replica, w *Work) error {
		var errs []error
		for _, part := range parts {
			errs = append(errs, r.buildTree(w, part))
		}
		return errors.Join(errs...)
	}, done)
}

// buildTree builds the Merkle tree of a partition without blocking writes. Under the partition's
// lock, it opens an iterator, which is a snapshot, and starts to track later writes in the tree.
// The objects of the snapshot are added at the end, which is correct because tree updates commute.
func (r *Replica) buildTree(w *Work, part ring.Partition) error {
	p := r.objects.lock(part)
	state := &r.trees.parts[part]
	discards, started := state.beginBuild()
	if !started {
		p.mu.Unlock()
		return nil
	}
	it := r.objects.store.Iter(DataRange(part))
	p.mu.Unlock()

	// The same pass over the objects also finds the tombstones that are missing from their index.
	var sum *ring.Tree
	err := r.tombstones.reindexFrom(w, part, it, func(key, object []byte) (bool, error) {
		o, err := version.DecodeObject(object)
		if err != nil {
			return false, err
		}
		if sum == nil {
			sum = new(ring.Tree)
		}
		sum.Update(ring.LeafOf(ring.KeyHash(key)), 0, EntryHashOf(key, &o)) // 0: no old hash
		return o.Deleted() && r.objects.collectsTombstones(part), nil
	})

	p.mu.Lock()
	defer p.mu.Unlock()
	state.finishBuild(discards, sum, err)
	r.trees.persist(part)
	return err
}

// discard releases the tree of a partition that is being deleted.
func (s *merkleState) discard() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.tree = nil
	s.tracked = false
	s.built = false
	s.persisted = false
	s.rootValid = false
	s.discards++
}

// beginBuild starts tracking changes. started is false if the tree is already built or being built.
// The caller passes the first result to finishBuild.
func (s *merkleState) beginBuild() (discards int, started bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	before := s.tracked
	s.tracked = true
	return s.discards, !before
}

// finishBuild adds sum, the tree of the snapshot. If the snapshot could not be read, it stops
// tracking instead.
func (s *merkleState) finishBuild(discards int, sum *ring.Tree, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	switch {
	case s.discards != discards: // the partition was dropped meanwhile
		return
	case err != nil:
		s.tree = nil
		s.tracked = false
		return
	case s.tree == nil:
		s.tree = sum
	case sum != nil:
		s.tree.Join(sum)
	}
	s.built = true
	s.rootValid = false
}

// Tree returns a copy of a partition's Merkle tree, or nil if it is not built, and the result of
// LastChange.
func (r *Replica) Tree(part ring.Partition) (*ring.Tree, int64) {
	s := &r.trees.parts[part]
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

// ObjectCount returns the number of objects in all built Merkle trees, without commit records.
func (r *Replica) ObjectCount() (n int) {
	for part := range ring.Partition(ring.Partitions) {
		count, _ := r.countObjects(part)
		n += count
	}
	return n
}

// UnknownRoot is the root of a partition whose tree is not built, for example because the partition
// cannot be read. It differs from the root of an empty partition.
const UnknownRoot = math.MaxUint64

// Root returns the Merkle root of a partition: 0 if the partition is empty, and UnknownRoot if its
// tree is not built.
func (r *Replica) Root(part ring.Partition) uint64 { return r.trees.parts[part].currentRoot() }

func (s *merkleState) currentRoot() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case !s.built:
		return UnknownRoot
	case s.tree == nil:
		return 0
	}
	if !s.rootValid {
		s.root = s.tree.Root()
		s.rootValid = true
	}
	return s.root
}

// settled returns the root of a partition and the leaf with the given index. The objects of a write
// become visible before the tree has them, so the root is UnknownRoot while a write is in progress,
// and the leaf then means nothing. It does not block.
func (ts *treeStore) settled(part ring.Partition, leaf int) (root uint64, sum ring.LeafSum) {
	p := &ts.objects.parts[part]
	if !p.mu.TryLock() {
		return UnknownRoot, sum
	}
	defer p.mu.Unlock()

	s := &ts.parts[part]
	if s.tree != nil && leaf != noLeaf {
		sum = s.tree.Leaf(leaf)
	}
	return s.currentRoot(), sum
}

const noLeaf = -1

// settledRoot is settled without a leaf.
func (ts *treeStore) settledRoot(part ring.Partition) uint64 {
	root, _ := ts.settled(part, noLeaf)
	return root
}
