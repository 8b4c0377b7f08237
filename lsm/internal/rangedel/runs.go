package rangedel

import (
	"bytes"
	"math/bits"

	"kvd/compaction"
	"kvd/sstable"
)

// runIndex finds the ends of a run of adjacent tombstones in a sorted list, in logarithmic time, so
// that an iterator can skip the whole run. Two tombstones are adjacent if one ends where the other
// begins. For example, an application that keeps a log and deletes its oldest part step by step
// leaves one long run. A tombstone hides only older entries, so each search takes a minSeq, and a
// tombstone with a lower sequence number ends the run.
//
// It is a segment tree: a complete binary tree in an array, with the root at index 1, in which each
// node is the minimum of its children. Leaf i is the lower of the sequence numbers of tombstones
// i-1 and i if they are adjacent, and otherwise 0. The first and the last leaf are always 0, so
// every search ends. A nil index treats no tombstones as adjacent.
type runIndex []sstable.Seq

func newRunIndex(list compaction.RangeTombstones) (x runIndex) {
	leaves := 1 << bits.Len(uint(len(list)))
	for i := 1; i < len(list); i++ {
		if bytes.Equal(list[i-1].Upper, list[i].Lower) {
			if x == nil {
				x = make(runIndex, 2*leaves)
			}
			x[leaves+i] = min(list[i-1].Seq, list[i].Seq)
		}
	}

	for node := len(x)/2 - 1; node > 0; node-- {
		x[node] = min(x[2*node], x[2*node+1])
	}
	return x
}

// last returns the last tombstone of the run that starts at i and in which no sequence number is
// below minSeq, which must be positive.
func (x runIndex) last(i int, minSeq sstable.Seq) int {
	if x == nil {
		return i
	}

	// Move right, over ever larger subtrees, to the first one that has a leaf below minSeq.
	leaves := len(x) / 2
	node := leaves + i + 1
	for x[node] >= minSeq {
		node++
		node >>= bits.TrailingZeros(uint(node)) // the largest subtree that starts here
	}

	// Descend to the leftmost such leaf, which ends the run.
	for node < leaves {
		node *= 2
		if x[node] >= minSeq {
			node++
		}
	}
	return node - leaves - 1
}

// first is like last, but returns the first tombstone of the run that ends at i.
func (x runIndex) first(i int, minSeq sstable.Seq) int {
	if x == nil {
		return i
	}

	leaves := len(x) / 2
	node := leaves + i
	for x[node] >= minSeq {
		node--
		node >>= bits.TrailingZeros(^uint(node)) // the largest subtree that ends here
	}

	for node < leaves {
		node = 2*node + 1
		if x[node] >= minSeq {
			node--
		}
	}
	return node - leaves
}
