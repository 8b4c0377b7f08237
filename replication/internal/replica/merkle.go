package replica

import (
	"errors"
	"math"
	"sync"

	"kvd/replication/ring"
	"kvd/replication/version"
)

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

// discard lets go of the tree of a partition that is being dropped.
func (s *merkleState) discard() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.tree, s.tracked, s.built, s.persisted, s.rootValid = nil, false, false, false, false
	s.discards++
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
