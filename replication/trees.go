package replication

import (
	"encoding/binary"
	"errors"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// The trees are in the store: each write puts what becomes of the leaf of its key into the same
// batch. So after a crash, too, they are those of what is there, and no start reads the objects,
// some of which may be far away. Three do: the first one, one behind a life that did not keep the
// trees, and, of the partitions that were being taken in, one behind a crash.
//
//	's' partition u16            since u32: the life since which this tree is kept, by
//	                             incarnation; then the leaves at that moment as in
//	                             [ring.AppendLeaves], if it had any
//	's' partition u16, leaf u8   a leaf that has changed since: hash u64, count u32, little
//	                             endian; nothing if it is empty
//	'm' 's'                      format u8, since u32, incarnation u32, database u64
//
// The last record is that of all trees. They count in the life that follows the incarnation: a
// version that knows nothing of them raises it before it writes anything else. And they count in
// that database only, or a checkpoint of it: what a salvage has found is another one.
const (
	sumPrefix    = 's'
	sumHeadBytes = 3
	sinceBytes   = 4

	// treesFormat changes with whatever a leaf sums up. In 1, which can be read as well, all leaves
	// have records of their own.
	treesFormat = 2
)

var (
	treesKey = []byte{metaPrefix, 's'}
	// stopTreesKey is where versions keep trees that do so at a stop only.
	stopTreesKey = []byte{metaPrefix, 't'}
)

// keeping says which trees of the store count.
type keeping struct {
	since    uint32 // 0: none
	database uint64
}

// putIn has the trees count in the life after that with the incarnation.
func (k keeping) putIn(b *lsm.Batch, incarnation uint32) {
	if k.since == 0 {
		b.Delete(treesKey)
		return
	}
	v := binary.BigEndian.AppendUint32([]byte{treesFormat}, k.since)
	v = binary.BigEndian.AppendUint32(v, incarnation)
	b.Put(treesKey, binary.BigEndian.AppendUint64(v, k.database))
}

// keptSince returns since when the trees are kept that count after the life with the incarnation
// last, 0 if none do.
func keptSince(s Store, last uint32, database uint64) uint32 {
	b, err := s.Get(nil, treesKey)
	if err != nil || len(b) != 1+4+4+8 || b[0] == 0 || b[0] > treesFormat ||
		binary.BigEndian.Uint32(b[5:]) != last || binary.BigEndian.Uint64(b[9:]) != database {
		return 0
	}
	return binary.BigEndian.Uint32(b[1:])
}

// keptTree is the tree of a partition at the end of the life before.
type keptTree struct {
	part ring.Partition
	tree *ring.Tree // nil: empty
}

// readTrees returns the trees under a prefix that are kept since then, and none when in doubt.
func readTrees(s Store, prefix []byte, since uint32) (all []keptTree) {
	it := s.Iter(prefix, after(prefix))
	isWhole := true
	for isWhole && it.Next() {
		k, v := it.Key(), it.Value()
		if isWhole = isSum(k, v); !isWhole {
			break
		}
		part := partitionOf(k[1:])
		if len(k) == sumHeadBytes {
			if binary.BigEndian.Uint32(v) == since {
				all = append(all, keptTree{part: part})
				isWhole = all[len(all)-1].add(v[sinceBytes:])
			}
			continue
		}
		if len(all) > 0 && all[len(all)-1].part == part { // else it was kept once
			isWhole = all[len(all)-1].set(int(k[sumHeadBytes]), v)
		}
	}
	if err := it.Close(); err != nil || !isWhole {
		return nil
	}
	return all
}

// add takes in the leaves that stand behind the mark, and reports whether they can be read.
func (k *keptTree) add(encoded []byte) bool {
	if len(encoded) == 0 {
		return true
	}
	leaves, err := ring.DecodeLeaves(encoded)
	k.tree = new(ring.Tree)
	for i, l := range leaves {
		k.tree.SetLeaf(i, l)
	}
	return err == nil
}

// set takes in the record of one leaf.
func (k *keptTree) set(leaf int, encoded []byte) bool {
	if k.tree == nil {
		k.tree = new(ring.Tree)
	}
	if len(encoded) == 0 {
		k.tree.SetLeaf(leaf, ring.LeafSum{})
		return true
	}
	sum, err := ring.DecodeLeaf(encoded)
	k.tree.SetLeaf(leaf, sum)
	return err == nil
}

// isSum reports whether a pair can be a part of the trees.
func isSum(k, v []byte) bool {
	isMark := len(k) == sumHeadBytes && (len(v) == sinceBytes ||
		len(v) > sinceBytes && (len(v)-sinceBytes-ring.Leaves/8)%ring.LeafBytes == 0)
	isLeaf := len(k) == sumHeadBytes+1 && (len(v) == 0 || len(v) == ring.LeafBytes)
	return (isMark || isLeaf) && k[0] == sumPrefix && partitionOf(k[1:]) < ring.Partitions
}

func sumKey(part ring.Partition) []byte {
	return binary.BigEndian.AppendUint16([]byte{sumPrefix}, uint16(part))
}

// takeTrees has the replica go on with the trees of the life before. Nothing was written in this.
func (r *Replica) takeTrees(l *life) {
	r.since, r.keeping = l.keeping.since, l.keeping
	for _, k := range l.trees {
		s := &r.parts[k.part].summed
		s.mu.Lock()
		s.tree, s.tracked, s.built, s.kept = k.tree, true, true, true
		s.mu.Unlock()
	}
}

// sum finds out what changes of objects mean for the tree of their partition, and puts that into
// the batch that makes them. The caller holds the lock of the partition.
func (p *partition) sum(b *lsm.Batch, part ring.Partition, changes []change) {
	s := &p.summed // whoever changes it has the lock of the partition
	if !s.tracked {
		return
	}
	tree := s.tree
	if tree == nil || len(changes) > 1 { // which may be about the same leaf
		tree = new(ring.Tree)
		if s.tree != nil {
			*tree = *s.tree
		}
	}
	for i := range changes {
		c := &changes[i]
		c.leaf = ring.LeafOf(ring.KeyHash(c.key))
		if c.digests == [2]uint64{} {
			c.digests = [2]uint64{c.oldDigest(), digestOf(&c.next, c.object)}
		}
		c.was, c.is = ring.EntryHash(c.key, c.digests[0]), ring.EntryHash(c.key, c.digests[1])
		if !s.kept {
			continue
		}
		sum := tree.Leaf(c.leaf).With(c.was, c.is)
		putLeaf(b, part, c.leaf, sum)
		if len(changes) > 1 {
			tree.SetLeaf(c.leaf, sum)
		}
	}
}

func putLeaf(b *lsm.Batch, part ring.Partition, leaf int, sum ring.LeafSum) {
	var room [sumHeadBytes + 1]byte
	key := append(binary.BigEndian.AppendUint16(append(room[:0], sumPrefix), uint16(part)),
		byte(leaf))
	if sum == (ring.LeafSum{}) {
		b.Put(key, nil) // it may be among those behind the mark
		return
	}
	var value [ring.LeafBytes]byte
	b.Put(key, sum.AppendTo(value[:0]))
}

// note keeps the tree at what is in the store, behind sum. The caller holds the lock of the
// partition.
func (p *partition) note(changes []change, wallMillis int64) {
	s := &p.summed
	s.mu.Lock()
	defer s.mu.Unlock()
	s.touched, s.fresh = wallMillis, false
	if !s.tracked {
		return
	}
	if s.tree == nil {
		s.tree = new(ring.Tree)
	}
	for i := range changes {
		s.tree.Update(changes[i].leaf, changes[i].was, changes[i].is)
	}
}

// entryHashOf is what an object counts in the tree; nothing when there is none.
func entryHashOf(key []byte, o *version.Object) uint64 {
	return ring.EntryHash(key, o.Digest())
}

// keepTree puts the whole tree of a partition into the store, if any count there, and not while
// deleted keys are still to be listed: a start that makes a tree does that, too. The caller holds
// the lock of the partition. Where there is no room for it the next start makes it anew.
func (r *Replica) keepTree(part ring.Partition) {
	p := &r.parts[part]
	s := &p.summed
	if !s.built || s.kept || r.since == 0 || p.relists.Load() > 0 {
		return
	}
	var b lsm.Batch
	r.dropTree(&b, part)
	mark := binary.BigEndian.AppendUint32(nil, r.since)
	if s.tree != nil {
		mark = ring.AppendLeaves(mark, s.tree.Leaves())
	}
	b.Put(sumKey(part), mark)
	err := r.store.Apply(&b)
	s.kept = err == nil || errors.Is(err, lsm.ErrInDoubt)
}

// neglectTree has the store keep no tree of a partition that much is about to be written to:
// keepTree writes it at once later, which costs less than a leaf with each object. The mark has to
// be gone before anything is written without its leaf. The caller holds the lock of the partition.
func (r *Replica) neglectTree(part ring.Partition) error {
	s := &r.parts[part].summed
	if !s.kept {
		return nil
	}
	var b lsm.Batch
	b.Delete(sumKey(part))
	err := r.store.Apply(&b)
	s.kept = err != nil
	return err
}

// dropTree puts into b that the store has nothing of the tree of a partition.
func (r *Replica) dropTree(b *lsm.Batch, part ring.Partition) {
	head := sumKey(part)
	it := r.store.Iter(head, after(head))
	for it.Next() {
		b.Delete(it.Key())
	}
	if it.Close() == nil {
		return
	}
	b.Delete(head) // some of it cannot be read
	for leaf := range ring.Leaves {
		b.Delete(append(head, byte(leaf)))
	}
}

// trustTrees says whether the trees count in the next life. While something is damaged they do not:
// that life is to find what cannot be read.
func (r *Replica) trustTrees(do bool) error {
	r.raising.Lock()
	defer r.raising.Unlock()
	next := r.keeping
	if next.since = r.since; !do {
		next.since = 0
	}
	if next == r.keeping {
		return nil
	}
	var b lsm.Batch
	next.putIn(&b, r.incarnation.Load())
	err := r.store.Apply(&b)
	if err == nil {
		r.keeping = next
	}
	return err
}

// distrustUnlisted has the trees of partitions not count whose deleted keys are still to be listed.
// It comes before the topology is stored that makes this node their first owner.
func (r *Replica) distrustUnlisted() error {
	for part := range ring.Partition(ring.Partitions) {
		p := &r.parts[part]
		if p.relists.Load() == 0 {
			continue
		}
		p.mu.Lock()
		var err error
		if p.relists.Load() > 0 { // else it was done meanwhile
			err = r.neglectTree(part)
		}
		p.mu.Unlock()
		if err != nil {
			return err
		}
	}
	return nil
}
