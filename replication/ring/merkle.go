package ring

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/cespare/xxhash/v2"
)

// Leaves is the number of leaves of a [Tree].
const Leaves = 1 << leafBits

const (
	// LeafBytes is the size of an encoded [LeafSum].
	LeafBytes = 12
	// LeavesBytes is the size of all leaves of a tree.
	LeavesBytes = Leaves * LeafBytes
)

// EntryHash is what a key counts in its leaf of a [Tree] when its object has that digest. It is 0
// only for the digest 0, that of an object of which nothing is known: no entry.
func EntryHash(key []byte, digest uint64) uint64 {
	if digest == 0 {
		return 0
	}
	var d xxhash.Digest
	d.Reset()
	var b [8]byte
	binary.LittleEndian.PutUint64(b[:], digest)
	d.Write(b[:])
	d.Write(key)
	return max(d.Sum64(), 1)
}

// LeafSum is all the entries of one leaf: the exclusive or of their hashes, and how many there are.
type LeafSum struct {
	Hash  uint64
	Count uint32
}

// With returns the sum without the entry hash before and with the one after; 0 stands for no entry.
// See [EntryHash].
func (l LeafSum) With(before, after uint64) LeafSum {
	l.Hash ^= before ^ after
	if before != 0 {
		l.Count--
	}
	if after != 0 {
		l.Count++
	}
	return l
}

// AppendTo appends the encoding: the hash in 8 bytes and the count in 4, little-endian.
func (l LeafSum) AppendTo(dst []byte) []byte {
	return binary.LittleEndian.AppendUint32(binary.LittleEndian.AppendUint64(dst, l.Hash), l.Count)
}

// DecodeLeaf reads the LeafBytes at the beginning of b. It refuses with a [*LeavesError] what no
// leaf has that is not empty: no entries, a hash without entries, and one entry without a hash.
func DecodeLeaf(b []byte) (LeafSum, error) {
	if len(b) < LeafBytes {
		return LeafSum{}, &LeavesError{Leaf: -1, Reason: "truncated"}
	}
	l := LeafSum{binary.LittleEndian.Uint64(b), binary.LittleEndian.Uint32(b[8:])}
	reason := ""
	switch {
	case l == LeafSum{}:
		reason = "empty, but marked as non-empty"
	case l.Count == 0:
		reason = "has a hash but no entries"
	case l.Count == 1 && l.Hash == 0:
		reason = "has an entry but no hash"
	default:
		return l, nil
	}
	return LeafSum{}, &LeavesError{Leaf: -1, Reason: reason}
}

// Tree sums up the entries of one partition, so that two nodes find out whether they hold the same
// and, if not, in which 256th of the keys they differ (Merkle, 1987; two levels). A leaf is an
// exclusive or, so an entry goes in and out in constant time and in any order; the count tells
// apart what the exclusive or cannot, such as nothing and the same entry twice. It is a check
// against loss and drift, not against someone who chooses values to deceive it.
//
// The zero Tree is empty. It has no lock: whoever changes the entries has one.
type Tree struct {
	// Each leaf as it is encoded: a write touches one cache line, and the root is one hash of all.
	leaves [LeavesBytes]byte
}

// Update takes the entry hash before out of a leaf and puts the one after in: see [LeafSum.With]
// and [LeafOf].
func (t *Tree) Update(leaf int, before, after uint64) {
	t.SetLeaf(leaf, t.Leaf(leaf).With(before, after))
}

// Join puts all entries of o in, of which t has none.
func (t *Tree) Join(o *Tree) {
	for i := range Leaves {
		a, b := t.Leaf(i), o.Leaf(i)
		t.SetLeaf(i, LeafSum{a.Hash ^ b.Hash, a.Count + b.Count})
	}
}

// Entries returns the number of entries.
func (t *Tree) Entries() int {
	n := 0
	for i := range Leaves {
		n += int(t.Leaf(i).Count)
	}
	return n
}

// Root sums up the tree. It is equal for equal leaves, and 0 for the empty tree only.
func (t *Tree) Root() uint64 {
	for i := range Leaves {
		if t.Leaf(i).Count != 0 {
			return max(xxhash.Sum64(t.leaves[:]), 1)
		}
	}
	return 0
}

// Leaf returns a leaf.
func (t *Tree) Leaf(i int) LeafSum {
	b := t.leaves[i*LeafBytes:][:LeafBytes]
	return LeafSum{binary.LittleEndian.Uint64(b), binary.LittleEndian.Uint32(b[8:])}
}

// SetLeaf gives a leaf other entries.
func (t *Tree) SetLeaf(i int, l LeafSum) { l.AppendTo(t.leaves[i*LeafBytes:][:0]) }

// Leaves returns a copy of the leaves.
func (t *Tree) Leaves() []LeafSum {
	leaves := make([]LeafSum, Leaves)
	for i := range leaves {
		leaves[i] = t.Leaf(i)
	}
	return leaves
}

// Diff returns the leaves in which two trees differ, ascending. What a list lacks counts as empty.
func Diff(a, b []LeafSum) []int {
	var diff []int
	for i := range max(len(a), len(b)) {
		var x, y LeafSum
		if i < len(a) {
			x = a[i]
		}
		if i < len(b) {
			y = b[i]
		}
		if x != y {
			diff = append(diff, i)
		}
	}
	return diff
}

// LeavesError says why bytes are not the leaves of a tree.
type LeavesError struct {
	Leaf   int // -1 when it is not about one
	Reason string
}

func (e *LeavesError) Error() string {
	if e.Leaf < 0 {
		return "invalid Merkle tree leaves: " + e.Reason
	}
	return fmt.Sprintf("invalid Merkle tree leaf %d: %s", e.Leaf, e.Reason)
}

// AppendLeaves appends leaves as a message carries them: a bit for each that is not empty, then
// each of these. The tree of a partition with few keys, or of a node that has lost its disk, is
// small.
func AppendLeaves(dst []byte, leaves []LeafSum) []byte {
	at := len(dst)
	dst = append(dst, make([]byte, Leaves/8)...)
	for i, l := range leaves {
		if l == (LeafSum{}) {
			continue
		}
		dst[at+i/8] |= 1 << (i % 8)
		dst = l.AppendTo(dst)
	}
	return dst
}

// DecodeLeaves returns the leaves of one tree, all of them. It refuses with a [*LeavesError] what
// no tree has: see [DecodeLeaf].
func DecodeLeaves(b []byte) ([]LeafSum, error) {
	if len(b) < Leaves/8 {
		return nil, &LeavesError{Leaf: -1, Reason: fmt.Sprintf("too short (%d bytes)", len(b))}
	}
	present, b := b[:Leaves/8], b[Leaves/8:]
	leaves := make([]LeafSum, Leaves)
	for i := range leaves {
		if present[i/8]&(1<<(i%8)) == 0 {
			continue
		}
		l, err := DecodeLeaf(b)
		if e, ok := errors.AsType[*LeavesError](err); ok {
			e.Leaf = i
			return nil, e
		}
		leaves[i], b = l, b[LeafBytes:]
	}
	if len(b) > 0 {
		return nil, &LeavesError{Leaf: -1, Reason: "trailing bytes"}
	}
	return leaves, nil
}

// PartitionRoot is the root of the tree of one partition.
type PartitionRoot struct {
	Partition Partition
	Root      uint64
}

// Summary sums up the trees of many partitions: two nodes that hold the same in all the partitions
// they share learn so from one number. The roots are in ascending order of partitions.
func Summary(roots []PartitionRoot) uint64 {
	var d xxhash.Digest
	d.Reset()
	for _, r := range roots {
		var b [10]byte
		binary.LittleEndian.PutUint16(b[:], uint16(r.Partition))
		binary.LittleEndian.PutUint64(b[2:], r.Root)
		d.Write(b[:])
	}
	return d.Sum64()
}
