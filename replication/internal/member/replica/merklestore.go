package replica

import (
	"encoding/binary"

	"kvd/lsm"
	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Merkle trees are persisted: each write puts the new value of its key's leaf into the same batch.
// The trees therefore match the objects after a crash, and a start does not read the objects, some
// of which may be remote. An incarnation is the number of a start of the node. The objects are read
// only at the first start, at a start after an incarnation that did not persist the trees, and, for
// partitions that were being streamed, at a start after a crash.
//
//	's' partition u16            the tree's header: since u32, the incarnation since which the
//	                             tree is persisted; then its leaves at that time, if any, as
//	                             in [ring.AppendLeaves]
//	's' partition u16, leaf u8   a leaf that has changed since: hash u64, count u32, little
//	                             endian; no value if the leaf is empty
//	'm' 's'                      format u8, since u32, incarnation u32, database u64
//
// The third kind of record, under TreeStateKey, is the state record. A header whose field since
// differs from that of the state record is left over from an earlier period of persisting, and its
// tree is ignored.
//
// The state record thus validates all trees. They are valid only for the start that directly
// follows the recorded incarnation. This detects a release that has run in between without
// maintaining them, because every release raises the incarnation before it writes anything else.
// They are also valid only in the recorded database and its checkpoints; a salvaged database has
// another ID.
const (
	TreePrefix    = 's'
	treeHeadBytes = 3
	sinceBytes    = 4

	// treesFormat must change when the input of a leaf's hash changes. Format 1, which is still
	// read, has a separate record for every leaf.
	treesFormat = 2
)

var (
	TreeStateKey = []byte{MetaPrefix, 's'}
	// legacyTreesKey holds the trees of versions that persist them only at shutdown.
	legacyTreesKey = []byte{MetaPrefix, 't'}
)

// treeStore holds the Merkle trees of all partitions, and keeps their persisted copies consistent
// with the objects. See merkleState in merkle.go for the locks, and for the states of a tree:
// tracked (every write updates it), built (it also has the earlier objects) and persisted.
type treeStore struct {
	objects *objectStore
	// since is the incarnation since which trees have been persisted, or 0 if they are not. It is
	// fixed after Replica.RestoreTrees.
	since uint32
	parts [ring.Partitions]merkleState
}

// treeState identifies the persisted trees that are valid.
type treeState struct {
	since    uint32 // must match a tree's header; 0 if no tree is valid
	database uint64
}

// putIn adds a record to b that validates the trees for the start that follows incarnation.
func (t treeState) putIn(b *lsm.Batch, incarnation uint32) {
	if t.since == 0 {
		b.Delete(TreeStateKey)
		return
	}
	v := binary.BigEndian.AppendUint32([]byte{treesFormat}, t.since)
	v = binary.BigEndian.AppendUint32(v, incarnation)
	b.Put(TreeStateKey, binary.BigEndian.AppendUint64(v, t.database))
}

// storedTreesSince returns treeState.since for the start that follows incarnation last, or 0 if no
// persisted tree is valid.
func storedTreesSince(s Store, last uint32, database uint64) uint32 {
	b, err := s.Get(nil, TreeStateKey)
	if err != nil || len(b) != 1+4+4+8 {
		return 0
	}

	isKnownFormat := b[0] != 0 && b[0] <= treesFormat
	isOfLastIncarnation := binary.BigEndian.Uint32(b[5:]) == last
	isOfDatabase := binary.BigEndian.Uint64(b[9:]) == database
	if !isKnownFormat || !isOfLastIncarnation || !isOfDatabase {
		return 0
	}
	return binary.BigEndian.Uint32(b[1:])
}

// StoredTree is the Merkle tree of a partition as the previous incarnation left it.
type StoredTree struct {
	Part ring.Partition
	Tree *ring.Tree // nil: empty
}

// ReadTrees returns the trees under prefix whose header matches since. It returns nil if any record
// is unreadable or malformed.
func ReadTrees(s Store, prefix []byte, since uint32) (all []StoredTree) {
	it := s.Iter(prefix, PrefixEnd(prefix))
	wellFormed := true
	for wellFormed && it.Next() {
		k, v := it.Key(), it.Value()
		wellFormed = IsTreeRecord(k, v)
		if !wellFormed {
			break
		}

		part := DecodePartition(k[1:])
		if len(k) == treeHeadBytes {
			if binary.BigEndian.Uint32(v) == since {
				all = append(all, StoredTree{Part: part})
				wellFormed = all[len(all)-1].add(v[sinceBytes:])
			}
			continue
		}

		if len(all) > 0 && all[len(all)-1].Part == part { // else a leaf of an invalid tree
			wellFormed = all[len(all)-1].set(int(k[treeHeadBytes]), v)
		}
	}

	if err := it.Close(); err != nil || !wellFormed {
		return nil
	}
	return all
}

// add decodes the leaves in a tree's header, and reports whether they are well formed.
func (t *StoredTree) add(encoded []byte) bool {
	if len(encoded) == 0 {
		return true
	}
	leaves, err := ring.DecodeLeaves(encoded)
	t.Tree = new(ring.Tree)
	for i, l := range leaves {
		t.Tree.SetLeaf(i, l)
	}
	return err == nil
}

// set decodes the record of one leaf, and reports whether it is well formed.
func (t *StoredTree) set(leaf int, encoded []byte) bool {
	if t.Tree == nil {
		t.Tree = new(ring.Tree)
	}
	if len(encoded) == 0 {
		t.Tree.SetLeaf(leaf, ring.LeafSum{})
		return true
	}
	sum, err := ring.DecodeLeaf(encoded)
	t.Tree.SetLeaf(leaf, sum)
	return err == nil
}

// IsTreeRecord reports whether a pair is a well-formed tree header or leaf.
func IsTreeRecord(k, v []byte) bool {
	// After since, a header has either nothing, or a bitmap of the leaves and then their values.
	hasLeaves := len(v) > sinceBytes && (len(v)-sinceBytes-ring.Leaves/8)%ring.LeafBytes == 0
	isHeader := len(k) == treeHeadBytes && (len(v) == sinceBytes || hasLeaves)
	isLeaf := len(k) == treeHeadBytes+1 && (len(v) == 0 || len(v) == ring.LeafBytes)
	if !isHeader && !isLeaf {
		return false
	}
	return k[0] == TreePrefix && DecodePartition(k[1:]) < ring.Partitions
}

// TreeKey returns the storage key of the header of a partition's Merkle tree.
func TreeKey(part ring.Partition) []byte {
	return binary.BigEndian.AppendUint16([]byte{TreePrefix}, uint16(part))
}

// RestoreTrees installs the trees of the previous incarnation. It must be called before any write.
func (r *Replica) RestoreTrees(start *Startup) {
	r.trees.since = start.treeState.since
	r.incarnation.treeState = start.treeState
	for part := range r.trees.parts {
		r.trees.parts[part].isUnused = start.Empty
	}
	for _, t := range start.Trees {
		s := &r.trees.parts[t.Part]
		s.mu.Lock()
		s.tree = t.Tree
		s.tracked = true
		s.built = true
		s.persisted = true
		s.mu.Unlock()
	}
}

// stage computes the effect of changes on the partition's Merkle tree and, if the tree is
// persisted, adds the new leaves to b. It does not change the tree in memory. The caller holds
// partition.mu, which suffices for reading the tree.
func (ts *treeStore) stage(b *lsm.Batch, part ring.Partition, changes []change) {
	s := &ts.parts[part]
	if !s.tracked || len(changes) == 0 {
		return
	}

	// Several changes may affect one leaf, so they are accumulated in a copy of the tree.
	tree := s.tree
	if tree == nil || len(changes) > 1 {
		tree = new(ring.Tree)
		if s.tree != nil {
			*tree = *s.tree
		}
	}

	for i := range changes {
		c := &changes[i]
		c.leaf = ring.LeafOf(ring.KeyHash(c.key))
		if c.digests == [2]uint64{} { // those of the old and the new object are not computed yet
			c.digests = [2]uint64{c.oldDigest(), digestOf(&c.next, c.object)}
		}

		c.oldHash = ring.EntryHash(c.key, c.digests[0])
		c.newHash = ring.EntryHash(c.key, c.digests[1])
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

// putLeaf adds the record of one changed leaf to b.
func putLeaf(b *lsm.Batch, part ring.Partition, leaf int, sum ring.LeafSum) {
	var buf [treeHeadBytes + 1]byte
	key := append(binary.BigEndian.AppendUint16(append(buf[:0], TreePrefix), uint16(part)),
		byte(leaf))
	if sum == (ring.LeafSum{}) {
		b.Put(key, nil) // overrides the leaf in the header, if any
		return
	}
	var value [ring.LeafBytes]byte
	b.Put(key, sum.AppendTo(value[:0]))
}

// commit updates the tree in memory after the batch of stage has become visible. The caller has
// held partition.mu since stage.
func (ts *treeStore) commit(part ring.Partition, changes []change, wallMillis int64) {
	if len(changes) == 0 {
		return
	}

	s := &ts.parts[part]
	s.mu.Lock()
	defer s.mu.Unlock()

	if invariants.Enabled {
		s.assertState()
	}
	s.changedAt = wallMillis
	s.rootValid = false
	s.isUnused = false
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

// EntryHashOf returns an object's contribution to its Merkle leaf. An absent object contributes 0.
func EntryHashOf(key []byte, o *version.Object) uint64 {
	return ring.EntryHash(key, o.Digest())
}

// PersistTree returns the job that persists the Merkle tree of a partition after a stream.
func PersistTree(part ring.Partition) *Work {
	return newJob(JobPersistTree, func(r *Replica, _ *Work) error {
		p := r.objects.lock(part)
		defer p.mu.Unlock()
		r.trees.persist(part)
		return nil
	}, onlyCountError).on(part, nil)
}

// persist writes the whole Merkle tree of a partition to the store. It does nothing while the
// tombstone index awaits a rebuild, so that a restart rebuilds both the tree and the index. If the
// write fails, the next start rebuilds the tree.
func (ts *treeStore) persist(part ring.Partition) {
	s := &ts.parts[part]
	if invariants.Enabled {
		ts.objects.assertLocked(part)
		s.assertState()
	}
	if !s.built || s.persisted || ts.since == 0 || s.pendingReindexes.Load() > 0 {
		return
	}
	var b lsm.Batch
	ts.deleteStored(&b, part)
	header := binary.BigEndian.AppendUint32(nil, ts.since)
	if s.tree != nil {
		header = ring.AppendLeaves(header, s.tree.Leaves())
	}
	b.Put(TreeKey(part), header)
	err := ts.objects.store.Apply(&b)
	s.persisted = IsVisible(err)
}

// unpersist stops persisting the tree of a partition before a bulk write. One later persist
// is cheaper than writing a leaf with every object. The header must be deleted before any object is
// written without its leaf.
func (ts *treeStore) unpersist(part ring.Partition) error {
	s := &ts.parts[part]
	if invariants.Enabled {
		ts.objects.assertLocked(part)
	}
	if !s.persisted {
		return nil
	}
	err := remove(ts.objects.store, TreeKey(part))
	s.persisted = err != nil
	return err
}

// deleteStored adds the deletion of all records of a partition's tree to b.
func (ts *treeStore) deleteStored(b *lsm.Batch, part ring.Partition) {
	head := TreeKey(part)
	it := ts.objects.store.Iter(head, PrefixEnd(head))
	for it.Next() {
		b.Delete(it.Key())
	}
	if it.Close() == nil {
		return
	}
	b.Delete(head) // the iteration failed, so delete every possible key
	for leaf := range ring.Leaves {
		b.Delete(append(head, byte(leaf)))
	}
}

// SetTreesTrusted sets whether the next start may use the persisted trees. While the database has
// corruption they must not be trusted, so that the next start finds the unreadable objects.
func (r *Replica) SetTreesTrusted(trusted bool) error {
	if !trusted {
		return r.incarnation.setTreesSince(0)
	}
	return r.incarnation.setTreesSince(r.trees.since)
}

// unpersistUnindexed invalidates the persisted trees of partitions whose tombstone index awaits a
// rebuild. The first owner of a partition keeps that index, and a start rebuilds it only together
// with a missing tree; see tombstone.go. The call must therefore precede storing the topology that
// makes this node the first owner. Otherwise a crash could leave the index incomplete.
func (ts *treeStore) unpersistUnindexed() error {
	for part := range ring.Partition(ring.Partitions) {
		s := &ts.parts[part]
		if s.pendingReindexes.Load() == 0 {
			continue
		}
		p := ts.objects.lock(part)
		var err error
		if s.pendingReindexes.Load() > 0 { // else the rebuild has just finished
			err = ts.unpersist(part)
		}
		p.mu.Unlock()
		if err != nil {
			return err
		}
	}

	return nil
}

// applyAndDiscard applies a batch that deletes objects of a partition, and discards the
// partition's Merkle tree.
func (ts *treeStore) applyAndDiscard(part ring.Partition, b *lsm.Batch) error {
	err := applyMetadata(ts.objects.store, b)
	if IsVisible(err) {
		ts.parts[part].discard()
	}
	return err
}
