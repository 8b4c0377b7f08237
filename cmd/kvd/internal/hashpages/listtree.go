package hashpages

import (
	"bytes"
	"slices"
	"sort"

	"kvd/cmd/kvd/internal/collection"
)

// This file has the operations on the tree of a large list, which holds all elements but those at
// its ends. Ranks are relative to the tree. An element is the name of a link.

// buildList returns a new table with a list, which must be larger than both its ends.
//
// It encodes each leaf as soon as that is full, because links take many times the memory of short
// elements.
func buildList(key []byte, id ID, seed [16]byte, elements [][]byte) *table {
	t := openTree(openTable(nil, key, root{kind: ListKind, id: id, seed: seed}))
	ends := listEnds{head: elements[:fitting(slices.All(elements), endBytes)]}
	middle := elements[len(ends.head):]
	ends.tail = middle[len(middle)-fitting(slices.Backward(middle), endBytes):]
	middle = middle[:len(middle)-len(ends.tail)]

	top := &treeNode{height: 1, isDirty: true}
	leaf := new(treeNode)
	size := int64(0)
	for i, element := range middle {
		l := t.addElement(element)
		leaf.links = append(leaf.links, l)
		size += scoreBytes + l.name.storedBytes() // as treeNode.storedBytes counts it
		if size < maxNodeBytes*7/8 && i < len(middle)-1 {
			continue
		}

		t.lastBlob++
		encoded := t.encodeNode(t.lastBlob, leaf)
		t.writeBlob(t.lastBlob, encoded)
		top.links = append(top.links,
			link{child: t.lastBlob, count: len(leaf.links), checksum: checksumIn(encoded)})
		leaf.links = leaf.links[:0]
		size = 0
	}

	t.nodes[topNode] = top
	t.grow()
	ends.topChecksum = t.writeNodes()
	t.ends = ends.appendTo(nil)
	return t.table
}

// addElement adds an element to the totals, and returns its link.
func (t *tree) addElement(element []byte) link {
	l := link{count: 1}
	t.setItem(&l.name, element)
	t.fields++
	t.totalBytes += itemBytes(len(element))
	return l
}

// dropElement is the inverse of addElement.
func (t *tree) dropElement(l *link) {
	t.fields--
	t.totalBytes -= itemBytes(l.name.size)
	if l.name.blob != 0 {
		t.writeBlob(l.name.blob, nil)
	}
}

// elementsOf returns the elements of links.
func (t *tree) elementsOf(links []*link) ([][]byte, error) {
	var long []*item
	for _, l := range links {
		if l.name.blob != 0 {
			long = append(long, &l.name)
		}
	}
	if err := t.loadBlobs(long); err != nil {
		return nil, err
	}

	elements := make([][]byte, len(links))
	for i, l := range links {
		elements[i] = t.dataOf(&l.name)
	}
	return elements, nil
}

// insertElements inserts elements at a rank.
func (t *tree) insertElements(at int, elements [][]byte) error {
	if len(elements) == 0 {
		return nil
	}
	before := max(at-1, 0) // splice inserts into the leaf of this element
	if _, err := t.collect(between(before, before+1)); err != nil {
		return err
	}
	if err := reserve(t.from, 2*len(elements)*linkBytes); err != nil {
		return err
	}

	links := make([]link, len(elements))
	for i, element := range elements {
		links[i] = t.addElement(element)
	}
	return t.apply(edit{at, at, links})
}

// removeElements removes the elements in ascending, disjoint ranges. At least one must remain.
func (t *tree) removeElements(ranges ...edit) error {
	if len(ranges) == 0 {
		return nil
	}
	links, err := t.collect(func(from, to int) bool {
		i := sort.Search(len(ranges), func(i int) bool { return ranges[i].to > from })
		return i < len(ranges) && ranges[i].from < to
	})
	if err != nil {
		return err
	}

	for _, l := range links {
		t.dropElement(l)
	}
	return t.apply(ranges...)
}

// isSmall reports whether the nodes, without the blobs, take at most what a single value may. One
// command can then afford to keep them all decoded, or to delete them with the blobs.
func (t *tree) isSmall() bool {
	return min(t.totalBytes, t.fields*maxInlineBytes) <= collection.MaxBytes
}

// fitsSingleValue is like isSmall, but includes the blobs.
func (t *tree) fitsSingleValue() bool { return t.totalBytes <= collection.MaxBytes }

// isCheapToRemove reports whether a command may delete all parts. A standalone node reads each.
func (t *tree) isCheapToRemove() bool { return t.isSmall() && t.totalBytes <= 8<<20 }

// maxParts estimates the number of nodes and blobs from above.
func (t *tree) maxParts() int { return int(min(2*t.fields, t.totalBytes/maxInlineBytes)) + 1 }

// loadNeighbors reads further blobs of the decoded leaves, if one of links is missing. A script
// that loops over long elements would otherwise need a round trip for each.
func (t *tree) loadNeighbors(links []*link) error {
	isMissing := func(l *link) bool { return l.name.blob != 0 && t.blobs[l.name.blob] == nil }
	if !slices.ContainsFunc(links, isMissing) {
		return nil
	}

	var items []*item
	free := maxPeekBytes / 4
	for _, n := range t.nodes {
		for i := 0; n.height == 0 && i < len(n.links); i++ {
			if l := &n.links[i]; isMissing(l) && l.name.size <= free {
				items = append(items, &l.name)
				free -= l.name.size
			}
		}
	}
	return t.loadBlobs(items)
}

// removeTree makes the next flush delete all nodes and blobs.
func (t *tree) removeTree() error {
	links, err := t.collect(between(0, int(t.fields)))
	if err != nil {
		return err
	}
	for _, l := range links {
		t.dropElement(l)
	}
	for number := range t.nodes {
		t.dropNode(number)
	}
	return nil
}

// matcher returns a function that reports whether a link has the element. It reads no blob.
func (t *tree) matcher(element []byte) func(l *link) bool {
	stored := element
	if len(element) > maxInlineBytes {
		sum := t.digestOf(element)
		stored = sum[:]
	}
	return func(l *link) bool {
		return l.name.size == len(element) && bytes.Equal(l.name.data, stored)
	}
}

// countFor returns about how many elements take size bytes, and at least one.
func (t *tree) countFor(size int) int {
	return int(min(int64(size)/max(t.totalBytes/t.fields, 1)+1, t.fields))
}
