package overlay

import (
	"bytes"
	"math/rand/v2"
)

// field locates a key or value in the encoded batch. Unlike a slice, it stays valid when the
// encoding is reallocated, and does not keep the old array alive.
type field struct{ at, size uint32 }

// node is a node of a treap: a binary search tree by key, and a heap by the random rank.
type node struct {
	left, right *node
	key, value  field
	rank        uint32
	generation  uint32
	deleted     bool
	isExpiring  bool // an expiry time follows the value in the encoded batch
}

// index orders the writes of a batch by key, in two treaps. It is copy-on-write. An iterator copies
// the struct and increments the generation of the original. Only nodes of the current generation
// are changed in place, so the iterator's trees stay as they were.
type index struct {
	record []byte // the part of the encoded batch that has been indexed
	// points holds the last write of each key, unless a later range deletion covers it. A point
	// therefore takes precedence over ranges.
	points *node
	// ranges holds the deleted ranges [key, value), which neither overlap nor touch. An empty value
	// is unbounded.
	ranges     *node
	generation uint32
}

func (x *index) bytes(f field) []byte { return x.record[f.at : f.at+f.size : f.at+f.size] }

func (x *index) newNode(key, value field, deleted bool) *node {
	return &node{key: key, value: value, deleted: deleted, rank: rand.Uint32(),
		generation: x.generation}
}

// mutable returns n, or a copy of n if an iterator may share it.
func (x *index) mutable(n *node) *node {
	if n.generation == x.generation {
		return n
	}
	clone := *n
	clone.generation = x.generation
	return &clone
}

// split divides a tree into the keys less than key and the others.
func (x *index) split(n *node, key []byte) (less, rest *node) {
	if n == nil {
		return nil, nil
	}
	n = x.mutable(n)
	if bytes.Compare(x.bytes(n.key), key) < 0 {
		n.right, rest = x.split(n.right, key)
		return n, rest
	}
	less, n.left = x.split(n.left, key)
	return less, n
}

// join concatenates two trees. All keys of a must be less than those of b.
func (x *index) join(a, b *node) *node {
	switch {
	case a == nil:
		return b
	case b == nil:
		return a
	case a.rank > b.rank:
		a = x.mutable(a)
		a.right = x.join(a.right, b)
		return a
	}
	b = x.mutable(b)
	b.left = x.join(a, b.left)
	return b
}

// insert adds add to a tree, or overwrites the node that has its key.
func (x *index) insert(n, add *node) *node {
	if n == nil {
		return add
	}

	n = x.mutable(n)
	switch c := bytes.Compare(x.bytes(add.key), x.bytes(n.key)); {
	case c == 0:
		n.value = add.value
		n.deleted = add.deleted
		n.isExpiring = add.isExpiring

	case c < 0:
		child := x.insert(n.left, add) // mutable, like every result of insert
		n.left = child
		if child.rank > n.rank { // rotate right to restore the heap order
			n.left = child.right
			child.right = n
			return child
		}

	default:
		child := x.insert(n.right, add)
		n.right = child
		if child.rank > n.rank { // rotate left
			n.right = child.left
			child.left = n
			return child
		}
	}

	return n
}

// replace removes the keys in [lower, upper) from a tree and puts add, which may be nil, in their
// place. An empty upper is unbounded.
func (x *index) replace(n *node, lower, upper []byte, add *node) *node {
	less, rest := x.split(n, lower)
	var greater *node
	if len(upper) > 0 {
		_, greater = x.split(rest, upper)
	}
	return x.join(x.join(less, add), greater)
}

// deleteRange removes the points in [lower, upper), and unites the range with its neighbors. lower
// is never empty, because kv.Batch.DeleteRange replaces an empty one with the smallest key.
func (x *index) deleteRange(lower, upper field) {
	x.points = x.replace(x.points, x.bytes(lower), x.bytes(upper), nil)

	// Widen the range over an existing range that overlaps or touches either of its ends.
	if r := x.before(x.ranges, x.bytes(lower), true); r != nil && x.reaches(r, lower) {
		lower = r.key
	}
	if upper.size > 0 {
		if r := x.before(x.ranges, x.bytes(upper), true); r != nil && x.reaches(r, upper) {
			upper = r.value
		}
	}
	x.ranges = x.replace(x.ranges, x.bytes(lower), x.bytes(upper), x.newNode(lower, upper, true))
}

// reaches reports whether the range r ends at or after key.
func (x *index) reaches(r *node, key field) bool {
	return r.value.size == 0 || bytes.Compare(x.bytes(r.value), x.bytes(key)) >= 0
}

// after returns the first node whose key is greater than key, or equal to it if orEqual is set.
func (x *index) after(n *node, key []byte, orEqual bool) (found *node) {
	for n != nil {
		if c := bytes.Compare(x.bytes(n.key), key); c > 0 || (c == 0 && orEqual) {
			found = n
			n = n.left
		} else {
			n = n.right
		}
	}
	return found
}

// before is the mirror image of after. An empty key is greater than all keys.
func (x *index) before(n *node, key []byte, orEqual bool) (found *node) {
	for n != nil {
		c := bytes.Compare(x.bytes(n.key), key)
		isBefore := c < 0 || (c == 0 && orEqual)
		if isBefore || len(key) == 0 {
			found = n
			n = n.right
		} else {
			n = n.left
		}
	}
	return found
}

// rangeOver returns the deleted range that contains key, or nil.
func (x *index) rangeOver(key []byte) *node {
	r := x.before(x.ranges, key, true)
	if r == nil || (r.value.size > 0 && bytes.Compare(key, x.bytes(r.value)) >= 0) {
		return nil
	}
	return r
}
