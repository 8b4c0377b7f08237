package hashpages

import (
	"bytes"
	"slices"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
)

// List is a list of either format. It buffers the changes of any number of commands until Save.
//
// Its elements are those of the head, the tree and the tail, in this order. A list that is stored
// as a single value has only a head. Changes go to the part that has the position, and to the head
// or the tail if there is a choice. Save then moves elements between the parts; see listsave.go.
type List struct {
	txn  frontend.Txn
	key  []byte
	work Work

	head, tail deque
	tree       *tree  // nil for a single value
	removed    *table // of a former tree whose parts Save deletes

	isChanged     bool
	addedBytes    int
	topChecksum   uint64 // of the tree as it was read
	isTreeChanged bool
	treeReads     int   // ranges of the tree that have been read
	failure       error // of a change that may be incomplete
}

// Work is told the bytes that a list is about to compare, move or return, beyond those of its
// arguments. An error stops the operation.
type Work func(bytes int64) error

// Side is one of the ends of a list.
type Side bool

// The sides.
const (
	Left  Side = false
	Right Side = true
)

// elementBytes is the memory of an element besides its bytes, in a slice with room to grow.
const elementBytes = 48

// ListLen returns the number of elements of a stored list, without decoding them.
func ListLen(value []byte) (int, error) {
	if !IsRoot(value) {
		return collection.Len(value[headerBytes:])
	}
	r, err := decodeRoot(value)
	if err != nil {
		return 0, err
	}
	head, tail, _, err := cutEndCounts(r.ends)
	return head + int(r.fields) + tail, err
}

// OpenList decodes a list that t has read from key. value is nil if the key does not exist.
func OpenList(t frontend.Txn, key, value []byte, work Work) (*List, error) {
	l := &List{txn: t, key: key, work: work}
	if value == nil {
		return l, nil
	}

	if !IsRoot(value) {
		n, err := ListLen(value)
		if err == nil {
			err = reserve(t, n*elementBytes)
		}
		if err != nil {
			return nil, err
		}
		elements, err := collection.DecodeList(value[headerBytes:])
		l.head = dequeOf(elements)
		return l, err
	}

	r, err := decodeRoot(value)
	if err != nil {
		return nil, err
	}
	ends, err := decodeEnds(r.ends)
	if err != nil {
		return nil, err
	}
	l.head, l.tail, l.topChecksum = dequeOf(ends.head), dequeOf(ends.tail), ends.topChecksum
	l.tree = openTree(openTable(t, key, r))
	return l, reserve(t, (len(ends.head)+len(ends.tail))*elementBytes)
}

// Len returns the number of elements.
func (l *List) Len() int { return l.tailStart() + l.tail.len() }

// tailStart returns the position of the first element of the tail.
func (l *List) tailStart() int {
	if l.tree == nil {
		return l.head.len()
	}
	return l.head.len() + int(l.tree.fields)
}

// bytes returns the size of the encoded elements.
func (l *List) bytes() int64 {
	size := int64(l.head.bytes + l.tail.bytes)
	if l.tree != nil {
		size += l.tree.totalBytes
	}
	return size
}

// divide returns the shares of the positions [from, to) that lie in the head, the tree and the
// tail, each relative to its part.
func (l *List) divide(from, to int) (head, tree, tail edit) {
	within := func(first, end int) edit {
		return edit{from: min(max(from, first), end) - first, to: min(max(to, first), end) - first}
	}
	return within(0, l.head.len()), within(l.head.len(), l.tailStart()),
		within(l.tailStart(), l.Len())
}

// estimateBytes returns the size of a range of average elements of the tree.
func (l *List) estimateBytes(r edit) int64 {
	if r.len() == 0 {
		return 0
	}
	return l.tree.totalBytes / l.tree.fields * int64(r.len())
}

// Range returns the elements at the positions [from, to). They are valid until the next change.
func (l *List) Range(from, to int) ([][]byte, error) {
	head, tree, tail := l.divide(from, to)
	switch to - from {
	case head.len():
		return l.head.all()[head.from:head.to], nil
	case tail.len():
		return l.tail.all()[tail.from:tail.to], nil
	}

	if l.estimateBytes(tree) > maxAllBytes {
		return nil, ErrListTooLarge
	}
	if tree.len() > 0 && !l.tree.fitsSingleValue() { // a small one is decoded only once
		if err := l.work(l.estimateBytes(tree)); err != nil {
			return nil, err
		}
	}
	if err := reserve(l.txn, (to-from)*elementBytes); err != nil {
		return nil, err
	}

	elements := append(make([][]byte, 0, to-from), l.head.all()[head.from:head.to]...)
	err := l.walkTree(tree, Left, to-from, func(_ int, links []*link) (bool, error) {
		const loopReads = 4
		if l.treeReads++; l.treeReads > loopReads && l.tree.fitsSingleValue() {
			if err := l.tree.loadNeighbors(links); err != nil {
				return false, err
			}
		}
		found, err := l.tree.elementsOf(links)
		elements = append(elements, found...)
		return true, err
	})
	return append(elements, l.tail.all()[tail.from:tail.to]...), err
}

// maxStepElements limits the links that walkTree keeps decoded.
const maxStepElements = 32 << 10

// walkTree calls visit with the links of a range of the tree and the rank of the first, in steps
// that begin at one side. The first step has up to step elements, and later ones grow. It ends when
// visit returns false.
func (l *List) walkTree(r edit, from Side, step int,
	visit func(first int, links []*link) (bool, error)) error {
	for step = min(step, maxStepElements); r.len() > 0; step = min(4*step, maxStepElements) {
		next := r
		if from == Left {
			next.to = min(r.from+step, r.to)
			r.from = next.to
		} else {
			next.from = max(r.to-step, r.from)
			r.to = next.from
		}

		links, err := l.tree.collect(between(next.from, next.to))
		if err != nil {
			return err
		}
		if continues, err := visit(next.from, links); !continues || err != nil {
			return err
		}
		if r.len() > 0 && !l.tree.isSmall() {
			l.tree.forgetLeaves()
		}
	}
	return nil
}

// Find calls visit with each position of an element, among the first limit positions from one side,
// until it returns false. It reads only as far as it must.
func (l *List) Find(element []byte, from Side, limit int, visit func(at int) bool) error {
	limit = min(limit, l.Len())
	head, tree, tail := l.divide(0, limit)
	if from == Right {
		head, tree, tail = l.divide(l.Len()-limit, l.Len())
	}

	continues := true
	// scan searches n elements, of which the first has the position start.
	scan := func(start, n int, matches func(i int) bool) {
		for step := 0; step < n && continues; step++ {
			i := step
			if from == Right {
				i = n - 1 - step
			}
			continues = !matches(i) || visit(start+i)
		}
	}
	inEnd := func(d *deque, start int, r edit) func() error {
		return func() error {
			elements := d.all()[r.from:r.to]
			matches := func(i int) bool { return bytes.Equal(elements[i], element) }
			scan(start+r.from, r.len(), matches)
			return l.work(int64(d.bytes))
		}
	}
	inTree := func() error {
		if tree.len() == 0 {
			return nil
		}
		matches := l.tree.matcher(element)
		searched := int64(0)
		const firstStep = 64
		return l.walkTree(tree, from, firstStep, func(first int, links []*link) (bool, error) {
			scan(l.head.len()+first, len(links), func(i int) bool { return matches(links[i]) })
			size := int64(0)
			for _, link := range links {
				size += link.name.storedBytes()
			}
			if searched += size; searched > maxAllBytes && continues {
				return false, ErrListTooLarge
			}
			return continues, l.work(size)
		})
	}

	parts := []func() error{inEnd(&l.head, 0, head), inTree, inEnd(&l.tail, l.tailStart(), tail)}
	if from == Right {
		slices.Reverse(parts)
	}
	for _, search := range parts {
		if err := search(); err != nil || !continues {
			return err
		}
	}
	return nil
}

// Replace replaces the elements at the positions [from, to). If it refuses that, the list is
// unchanged. After a failure, Save fails too.
func (l *List) Replace(from, to int, elements ...[]byte) error {
	added := collection.ElementBytes(elements)
	if err := l.admit(from, to, len(elements), added); err != nil {
		return err
	}
	l.isChanged = true
	l.addedBytes += added
	l.failure = l.replace(from, to, elements)
	return l.failure
}

// admit checks that the list may get n elements of a total size in place of [from, to).
func (l *List) admit(from, to, n, size int) error {
	switch length := l.Len() + n - (to - from); {
	case l.failure != nil || n == 0:
		return l.failure
	case length > maxListLen:
		return ErrListTooLong
	case l.tree == nil:
		growth := size - collection.ElementBytes(l.head.all()[from:to])
		exceedsValue := collection.ValueBytes(length, l.head.bytes+growth) > collection.MaxBytes
		if growth > 0 && exceedsValue && !canPageLists(l.txn) {
			return ErrNoListPages
		}
	}
	return reserve(l.txn, size+n*elementBytes)
}

func (l *List) replace(from, to int, elements [][]byte) error {
	if _, tree, _ := l.divide(from, to); tree.len() > 0 && tree.len() == int(l.tree.fields) {
		if err := l.abandonTree(); err != nil {
			return err
		}
		to -= tree.len()
	}

	head, tree, tail := l.divide(from, to)
	var toHead, toTree, toTail [][]byte
	switch {
	case from <= l.head.len():
		toHead = elements
	case from >= l.tailStart():
		toTail = elements
	default:
		toTree = elements
	}

	l.noteRemoval(head, tree, tail)
	if tree.len() > 0 {
		if err := l.tree.removeElements(tree); err != nil {
			return err
		}
	}
	if len(toTree) > 0 {
		l.isTreeChanged = true
		if err := l.tree.insertElements(tree.from, toTree); err != nil {
			return err
		}
	}
	return l.work(int64(l.head.replace(head.from, head.to, toHead...) +
		l.tail.replace(tail.from, tail.to, toTail...)))
}

// noteRemoval records from which parts elements are removed.
func (l *List) noteRemoval(head, tree, tail edit) {
	l.isTreeChanged = l.isTreeChanged || tree.len() > 0
	l.head.hasShrunk = l.head.hasShrunk || head.len() > 0 || (tree.len() > 0 && tree.from == 0)
	l.tail.hasShrunk = l.tail.hasShrunk || tail.len() > 0 ||
		(tree.len() > 0 && tree.to == int(l.tree.fields))
}

// RemoveEach removes the elements at ascending positions. After a failure, Save fails too.
func (l *List) RemoveEach(positions []int) error {
	if len(positions) == 0 || l.failure != nil {
		return l.failure
	}

	var fromHead, fromTree, fromTail []edit
	for len(positions) > 0 {
		n := 1
		for n < len(positions) && positions[n] == positions[0]+n {
			n++
		}
		head, tree, tail := l.divide(positions[0], positions[0]+n)
		l.noteRemoval(head, tree, tail)
		fromHead = head.addTo(fromHead)
		fromTree = tree.addTo(fromTree)
		fromTail = tail.addTo(fromTail)
		positions = positions[n:]
	}

	l.isChanged = true
	l.head.removeEach(fromHead)
	l.tail.removeEach(fromTail)
	switch {
	case len(fromTree) == 0: // there may be no tree
	case fromTree[0].len() == int(l.tree.fields):
		l.failure = l.abandonTree()
	default:
		l.failure = l.tree.removeElements(fromTree...)
	}
	return l.failure
}

// Trim keeps only the elements at the positions [from, to). After a failure, Save fails too.
//
// Removing a range takes time in proportion to it. If what remains is smaller, and fits in any
// transaction, that is therefore written as a new list instead.
func (l *List) Trim(from, to int) error {
	isRewritten, err := l.isWorthRewriting(from, to)
	if err != nil {
		return err
	}
	if isRewritten {
		l.isChanged = true
		l.failure = l.convertToSingle(from, to)
		return l.failure
	}

	if err := l.Replace(to, l.Len()); err != nil {
		return err
	}
	return l.Replace(0, from)
}

// isWorthRewriting reports whether the positions [from, to) are a small part of a large list.
func (l *List) isWorthRewriting(from, to int) (bool, error) {
	const maxBytes = collection.MaxBytes / 2
	_, kept, _ := l.divide(from, to)
	if l.tree == nil || l.failure != nil || kept.len() >= int(l.tree.fields)/2 ||
		l.estimateBytes(kept) > maxBytes {
		return false, l.failure
	}

	// These elements may be much larger than the average.
	size := 0
	err := l.walkTree(kept, Left, kept.len(), func(_ int, links []*link) (bool, error) {
		for _, link := range links {
			size += link.name.size
		}
		return size <= maxBytes, nil
	})
	return size <= maxBytes, err
}
