package replica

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
	TreePrefix    = 's'
	treeHeadBytes = 3
	sinceBytes    = 4

	// treesFormat changes with whatever a leaf sums up. In 1, which can be read as well, all leaves
	// have records of their own.
	treesFormat = 2
)

var (
	TreeStateKey = []byte{MetaPrefix, 's'}
	// legacyTreesKey is where versions keep trees that do so at a stop only.
	legacyTreesKey = []byte{MetaPrefix, 't'}
)

// treeState says which trees of the store count.
type treeState struct {
	since    uint32 // 0: none
	database uint64
}

// putIn has the trees count in the life after that with the incarnation.
func (k treeState) putIn(b *lsm.Batch, incarnation uint32) {
	if k.since == 0 {
		b.Delete(TreeStateKey)
		return
	}
	v := binary.BigEndian.AppendUint32([]byte{treesFormat}, k.since)
	v = binary.BigEndian.AppendUint32(v, incarnation)
	b.Put(TreeStateKey, binary.BigEndian.AppendUint64(v, k.database))
}

// storedTreesSince returns since when the trees are kept that count after the life with the
// incarnation last, 0 if none do.
func storedTreesSince(s Store, last uint32, database uint64) uint32 {
	b, err := s.Get(nil, TreeStateKey)
	if err != nil || len(b) != 1+4+4+8 || b[0] == 0 || b[0] > treesFormat ||
		binary.BigEndian.Uint32(b[5:]) != last || binary.BigEndian.Uint64(b[9:]) != database {
		return 0
	}
	return binary.BigEndian.Uint32(b[1:])
}

// StoredTree is the tree of a partition at the end of the life before.
type StoredTree struct {
	Part ring.Partition
	Tree *ring.Tree // nil: empty
}

// ReadTrees returns the trees under a prefix that are kept since then, and none when in doubt.
func ReadTrees(s Store, prefix []byte, since uint32) (all []StoredTree) {
	it := s.Iter(prefix, PrefixEnd(prefix))
	isWhole := true
	for isWhole && it.Next() {
		k, v := it.Key(), it.Value()
		if isWhole = IsTreeRecord(k, v); !isWhole {
			break
		}
		part := DecodePartition(k[1:])
		if len(k) == treeHeadBytes {
			if binary.BigEndian.Uint32(v) == since {
				all = append(all, StoredTree{Part: part})
				isWhole = all[len(all)-1].add(v[sinceBytes:])
			}
			continue
		}
		if len(all) > 0 && all[len(all)-1].Part == part { // else it was kept once
			isWhole = all[len(all)-1].set(int(k[treeHeadBytes]), v)
		}
	}
	if err := it.Close(); err != nil || !isWhole {
		return nil
	}
	return all
}

// add takes in the leaves that stand behind the mark, and reports whether they can be read.
func (k *StoredTree) add(encoded []byte) bool {
	if len(encoded) == 0 {
		return true
	}
	leaves, err := ring.DecodeLeaves(encoded)
	k.Tree = new(ring.Tree)
	for i, l := range leaves {
		k.Tree.SetLeaf(i, l)
	}
	return err == nil
}

// set takes in the record of one leaf.
func (k *StoredTree) set(leaf int, encoded []byte) bool {
	if k.Tree == nil {
		k.Tree = new(ring.Tree)
	}
	if len(encoded) == 0 {
		k.Tree.SetLeaf(leaf, ring.LeafSum{})
		return true
	}
	sum, err := ring.DecodeLeaf(encoded)
	k.Tree.SetLeaf(leaf, sum)
	return err == nil
}

// IsTreeRecord reports whether a pair can be a part of the trees.
func IsTreeRecord(k, v []byte) bool {
	isMark := len(k) == treeHeadBytes && (len(v) == sinceBytes ||
		len(v) > sinceBytes && (len(v)-sinceBytes-ring.Leaves/8)%ring.LeafBytes == 0)
	isLeaf := len(k) == treeHeadBytes+1 && (len(v) == 0 || len(v) == ring.LeafBytes)
	return (isMark || isLeaf) && k[0] == TreePrefix && DecodePartition(k[1:]) < ring.Partitions
}

func TreeKey(part ring.Partition) []byte {
	return binary.BigEndian.AppendUint16([]byte{TreePrefix}, uint16(part))
}

// RestoreTrees has the replica go on with the trees of the life before. Nothing was written in
// this.
func (r *Replica) RestoreTrees(l *Startup) {
	r.treesSince, r.treeState = l.treeState.since, l.treeState
	for _, k := range l.Trees {
		s := &r.parts[k.Part].merkle
		s.mu.Lock()
		s.tree, s.tracked, s.built, s.persisted = k.Tree, true, true, true
		s.mu.Unlock()
	}
}

// stageTreeUpdate finds out what changes of objects mean for the tree of their partition, and puts
// that into the batch that makes them. The caller holds the lock of the partition.
func (p *partition) stageTreeUpdate(b *lsm.Batch, part ring.Partition, changes []change) {
	s := &p.merkle // whoever changes it has the lock of the partition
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
		c.oldHash, c.newHash = ring.EntryHash(c.key, c.digests[0]), ring.EntryHash(c.key,
			c.digests[1])
		if !s.persisted {
			continue
		}
		sum := tree.Leaf(c.leaf).With(c.oldHash, c.newHash)
		putLeaf(b, part, c.leaf, sum)
		if len(changes) > 1 {
			tree.SetLeaf(c.leaf, sum)
		}
	}
}

func putLeaf(b *lsm.Batch, part ring.Partition, leaf int, sum ring.LeafSum) {
	var room [treeHeadBytes + 1]byte
	key := append(binary.BigEndian.AppendUint16(append(room[:0], TreePrefix), uint16(part)),
		byte(leaf))
	if sum == (ring.LeafSum{}) {
		b.Put(key, nil) // it may be among those behind the mark
		return
	}
	var value [ring.LeafBytes]byte
	b.Put(key, sum.AppendTo(value[:0]))
}

// commitTreeUpdate keeps the tree at what is in the store, behind sum. The caller holds the lock of
// the partition.
func (p *partition) commitTreeUpdate(changes []change, wallMillis int64) {
	s := &p.merkle
	s.mu.Lock()
	defer s.mu.Unlock()
	s.changedAt, s.rootValid = wallMillis, false
	if !s.tracked {
		return
	}
	if s.tree == nil {
		s.tree = new(ring.Tree)
	}
	for i := range changes {
		s.tree.Update(changes[i].leaf, changes[i].oldHash, changes[i].newHash)
	}
}

// EntryHashOf is what an object counts in the tree; nothing when there is none.
func EntryHashOf(key []byte, o *version.Object) uint64 {
	return ring.EntryHash(key, o.Digest())
}

// persistTree puts the whole tree of a partition into the store, if any count there, and not while
// deleted keys are still to be listed: a start that makes a tree does that, too. The caller holds
// the lock of the partition. Where there is no room for it the next start makes it anew.
func (r *Replica) persistTree(part ring.Partition) {
	p := &r.parts[part]
	s := &p.merkle
	if !s.built || s.persisted || r.treesSince == 0 || p.pendingReindexes.Load() > 0 {
		return
	}
	var b lsm.Batch
	r.deleteStoredTree(&b, part)
	mark := binary.BigEndian.AppendUint32(nil, r.treesSince)
	if s.tree != nil {
		mark = ring.AppendLeaves(mark, s.tree.Leaves())
	}
	b.Put(TreeKey(part), mark)
	err := r.store.Apply(&b)
	s.persisted = err == nil || errors.Is(err, lsm.ErrInDoubt)
}

// unpersistTree has the store keep no tree of a partition that much is about to be written to:
// persistTree writes it at once later, which costs less than a leaf with each object. The mark has
// to be gone before anything is written without its leaf. The caller holds the lock of the
// partition.
func (r *Replica) unpersistTree(part ring.Partition) error {
	s := &r.parts[part].merkle
	if !s.persisted {
		return nil
	}
	var b lsm.Batch
	b.Delete(TreeKey(part))
	err := r.store.Apply(&b)
	s.persisted = err != nil
	return err
}

// deleteStoredTree puts into b that the store has nothing of the tree of a partition.
func (r *Replica) deleteStoredTree(b *lsm.Batch, part ring.Partition) {
	head := TreeKey(part)
	it := r.store.Iter(head, PrefixEnd(head))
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

// SetTreesTrusted says whether the trees count in the next life. While something is damaged they do
// not: that life is to find what cannot be read.
func (r *Replica) SetTreesTrusted(do bool) error {
	r.incarnationMu.Lock()
	defer r.incarnationMu.Unlock()
	next := r.treeState
	if next.since = r.treesSince; !do {
		next.since = 0
	}
	if next == r.treeState {
		return nil
	}
	var b lsm.Batch
	next.putIn(&b, r.incarnation.Load())
	err := r.store.Apply(&b)
	if err == nil {
		r.treeState = next
	}
	return err
}

// unpersistUnindexedTrees has the trees of partitions not count whose deleted keys are still to be
// listed. It comes before the topology is stored that makes this node their first owner.
func (r *Replica) unpersistUnindexedTrees() error {
	for part := range ring.Partition(ring.Partitions) {
		p := &r.parts[part]
		if p.pendingReindexes.Load() == 0 {
			continue
		}
		p.mu.Lock()
		var err error
		if p.pendingReindexes.Load() > 0 { // else it was done meanwhile
			err = r.unpersistTree(part)
		}
		p.mu.Unlock()
		if err != nil {
			return err
		}
	}
	return nil
}
