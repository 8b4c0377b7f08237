package hashpages

import (
	"cmp"
	"errors"
	"slices"

	"kvd/cmd/kvd/internal/collection"
	"kvd/replication/localtxn"
)

// listReader reads one state of a large list outside a transaction, while clients may write it.
//
// The root names the top node by its checksum, and each inner node names its children so. Whatever
// was read under a checksum is therefore valid for every state that names it. After a concurrent
// write, only the nodes that it has changed must be read again. They are probably the ones that the
// next write changes too, so the next attempt reads them together with the root.
type listReader struct {
	*fetcher
	key []byte

	table    *table               // of the latest root; it keeps the blobs, which never change
	inner    map[uint64]*treeNode // by checksum
	leaves   map[uint64][][]byte  // the elements of each leaf, by checksum
	volatile []int64              // the nodes that earlier attempts have found changed
}

// Limits of the nodes that an attempt reads together with the root.
const (
	maxVolatileNodes = 64
	nextNodes        = 16 // the numbers that new nodes will get
)

// readList is Read for a list. held is the state of the key, and is updated.
func readList(f *fetcher, key []byte, held *localtxn.Held) ([]Field, error) {
	r := listReader{fetcher: f, key: key}
	for attempt := range maxReadAttempts {
		root, err := decodeRoot(held.Value)
		if err != nil {
			return nil, err
		}

		elements, err := r.read(root, attempt > 0)
		isRootCorrupt := r.table == nil // then no concurrent write is the cause
		if f.err != nil || !errors.Is(err, ErrCorrupt) || isRootCorrupt {
			return ElementFields(elements), cmp.Or(f.err, err)
		}

		*held = r.readAhead()
		if f.err != nil || !IsRoot(held.Value) || KindOf(held.Value) != ListKind {
			return nil, f.err
		}
	}
	return nil, ErrCorrupt
}

// readAhead reads the root again, together with the nodes that it probably needs.
func (r *listReader) readAhead() localtxn.Held {
	numbers := append(slices.Clone(r.volatile), topNode)
	for i := range int64(nextNodes) {
		numbers = append(numbers, r.table.lastBlob+1+i)
	}
	states := r.Peek(append(r.table.blobKeys(numbers), r.key)...)

	// lastBlob may have grown, and decodeNode checks the children against it.
	held := states[len(numbers)]
	if root, err := decodeRoot(held.Value); err == nil && root.id == r.table.id {
		r.table.root = root
		r.remember(numbers, states)
	}
	return held
}

// read returns the elements, or ErrCorrupt if a part is no longer as the root names it.
func (r *listReader) read(root root, isRetry bool) ([][]byte, error) {
	ends, err := decodeEnds(root.ends)
	if err != nil {
		return nil, err
	}
	if r.table == nil || r.table.id != root.id { // the list has been replaced
		*r = listReader{fetcher: r.fetcher, key: r.key, table: openTable(r.fetcher, r.key, root),
			inner: map[uint64]*treeNode{}, leaves: map[uint64][][]byte{}}
	}
	r.table.root = root

	// All leaves have the same depth, so the last level has them all, in order.
	isComplete := true
	level := []link{{child: topNode, checksum: ends.topChecksum}}
	var leaves [][][]byte
	for len(level) > 0 {
		if err := r.load(level, isRetry); err != nil {
			return nil, err
		}
		var next []link
		for _, l := range level {
			if n := r.inner[l.checksum]; n != nil {
				next = append(next, n.links...)
			} else if elements := r.leaves[l.checksum]; elements != nil {
				leaves = append(leaves, elements)
			} else {
				isComplete = false // the other nodes are still worth reading for the next attempt
			}
		}
		level = next
	}

	if !isComplete {
		return nil, ErrCorrupt
	}
	return slices.Concat(ends.head, slices.Concat(leaves...), ends.tail), nil
}

// load reads the children that are not known by their checksums.
func (r *listReader) load(level []link, isRetry bool) error {
	var missing []int64
	for _, l := range level {
		if r.inner[l.checksum] == nil && r.leaves[l.checksum] == nil {
			missing = append(missing, l.child)
		}
	}
	if isRetry {
		r.volatile = append(r.volatile, missing...)
		r.volatile = r.volatile[max(len(r.volatile)-maxVolatileNodes, 0):]
	}

	for numbers := range slices.Chunk(missing, maxPeekKeys) {
		states, err := r.table.peek(r.table.blobKeys(numbers))
		if err != nil {
			return err
		}
		r.remember(numbers, states)
	}
	return nil
}

// remember keeps the nodes that can be decoded, unless a blob of theirs is gone.
func (r *listReader) remember(numbers []int64, states []localtxn.Held) {
	t := openTree(r.table)
	leaves := map[uint64][]*link{}
	var all []*link
	for i, number := range numbers {
		switch n, err := t.decodeNode(number, states[i].Value); {
		case err != nil: // it has been deleted, or is no node
		case n.height > 0:
			r.inner[checksumIn(states[i].Value)] = n
		default:
			first := len(all)
			for j := range n.links {
				all = append(all, &n.links[j])
			}
			leaves[checksumIn(states[i].Value)] = all[first:]
		}
	}

	_, _ = t.elementsOf(all) // this reads the blobs in few requests; errors recur for their leaves
	for checksum, links := range leaves {
		if elements, err := t.elementsOf(links); err == nil {
			r.leaves[checksum] = elements
		}
	}
}

// ElementFields returns the elements of a list as the names of fields, in order.
func ElementFields(elements [][]byte) []Field {
	fields := make([]Field, len(elements))
	for i, element := range elements {
		fields[i].Name = element
	}
	return fields
}

// ElementsOf is the inverse of ElementFields.
func ElementsOf(fields []Field) [][]byte {
	elements := make([][]byte, len(fields))
	for i, f := range fields {
		elements[i] = f.Name
	}
	return elements
}

// checkList reads all parts of a list that nobody writes, and keeps few of them at a time. It
// returns ErrCorrupt unless they are complete, and belong to the root.
func checkList(f *fetcher, key []byte, r root) error {
	ends, err := decodeEnds(r.ends)
	if err != nil {
		return err
	}

	t := openTree(openTable(f, key, r))
	size := int64(0)
	step := min(t.countFor(4*maxPeekBytes), maxStepElements)
	for from := 0; from < int(r.fields); from += step {
		links, err := t.collect(between(from, from+step))
		if err != nil {
			return err
		}
		elements, err := t.elementsOf(links)
		if err != nil || !t.matches(topNode, ends.topChecksum) {
			return ErrCorrupt
		}
		size += int64(collection.ElementBytes(elements))
		t.forgetLeaves()
		clear(t.blobs)
	}

	if size != r.totalBytes {
		return ErrCorrupt
	}
	return nil
}

// matches reports whether a node and its descendants have the checksums by which they are named, as
// far as they are loaded.
func (t *tree) matches(number int64, checksum uint64) bool {
	n := t.nodes[number]
	if n == nil {
		return true
	}
	differs := func(l link) bool { return !t.matches(l.child, l.checksum) }
	return checksumIn(t.encodeNode(number, n)) == checksum &&
		(n.height == 0 || !slices.ContainsFunc(n.links, differs))
}
