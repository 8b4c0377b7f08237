package hashpages

import (
	"cmp"
	"slices"
	"sort"
)

// A node is split above maxNodeBytes, unless a half would have fewer than minLinks links. Below
// minNodeBytes, it is merged with a sibling.
const (
	maxNodeBytes = 4096
	minNodeBytes = maxNodeBytes / 4
	minLinks     = 8

	topNode   = 0  // the number of the top node, which no blob has
	linkBytes = 72 // the memory of a link
)

// tree is a B+ tree that orders the members of a large sorted set. Inner nodes count the members
// below them, so it also finds ranks. Its nodes are stored as blobs of the table, which holds the
// pages of the set (table.go). Searches read one level at a time, so their round trips do not
// depend on the number of members that they look for.
//
// The rank of a member is the number of members that precede it. Each member is a field of the
// table, so t.fields is the number of all members. The root of the tree is called the top node,
// because "root" is the value of the user's key.
//
// A large list has such a tree too, which finds its elements only by rank; see listtree.go.
type tree struct {
	*table
	nodes map[int64]*treeNode // the nodes that have been read or created, by blob number
	// freeLinks is the number of links whose memory is reserved, and that forgetLeaves has freed.
	freeLinks int
}

type treeNode struct {
	height       byte // 0 for a leaf
	links        []link
	isDirty      bool
	needsBalance bool // it has been spliced since the last call of balance
}

// link is a member in a leaf. In an inner node, it is a child together with its first member.
type link struct {
	score    float64
	name     item // a long name shares its blob with the entry in the pages
	child    int64
	count    int    // of members; 1 in a leaf
	checksum uint64 // of the child, in a list; writeNodes updates it
}

func countOf(links []link) (count int) {
	for i := range links {
		count += links[i].count
	}
	return count
}

// branch is a node that a search visits, with the ranks of the members below it.
type branch struct {
	number       int64
	first, count int // the rank of its first member, and the number of its members
}

// loadNodes reads the nodes that are not cached. They must have the given height, except for the
// top node, and the number of members that their parent states. With these checks, an outdated node
// cannot send a search out of bounds or into a cycle.
func (t *tree) loadNodes(branches []branch, height byte) error {
	var missing []branch
	for _, b := range branches {
		if t.nodes[b.number] == nil {
			missing = append(missing, b)
		}
	}

	slices.SortFunc(missing, func(a, b branch) int { return cmp.Compare(a.number, b.number) })
	for chunk := range slices.Chunk(slices.Compact(missing), maxPeekKeys) {
		numbers := make([]int64, len(chunk))
		for i, b := range chunk {
			numbers[i] = b.number
		}

		states, err := t.peek(t.blobKeys(numbers))
		if err != nil {
			return err
		}

		for i, b := range chunk {
			n, err := t.decodeNode(b.number, states[i].Value)
			if err != nil || countOf(n.links) != b.count {
				return ErrCorrupt
			}
			reused := min(t.freeLinks, cap(n.links))
			t.freeLinks -= reused
			if err := reserve(t.from, (cap(n.links)-reused)*linkBytes); err != nil {
				return err
			}
			t.nodes[b.number] = n
		}
	}

	for _, b := range branches {
		if b.number != topNode && t.nodes[b.number].height != height {
			return ErrCorrupt
		}
	}
	return nil
}

// forgetLeaves frees the unchanged leaves, so that a long walk needs little memory.
func (t *tree) forgetLeaves() {
	for number, n := range t.nodes {
		if n.height == 0 && !n.isDirty {
			t.freeLinks += cap(n.links)
			delete(t.nodes, number)
		}
	}
}

// search returns, for each of n targets, the number of members that precede it. The function
// precedes compares a link with the target of the given index. search loads the leaf of the last of
// those members, or the first leaf.
func (t *tree) search(n int, precedes func(l *link, target int) (bool, error)) ([]int, error) {
	// level holds the current node of each target. The height of the top node is known only once it
	// has been read.
	level := slices.Repeat([]branch{{number: topNode, count: int(t.fields)}}, n)
	var ranks []int
	for height := byte(0); len(ranks) < n; height-- {
		err := t.loadNodes(level, height)
		for i := 0; i < n && err == nil; i++ {
			parent := t.nodes[level[i].number]
			at := sort.Search(len(parent.links), func(j int) bool {
				isBefore, failure := precedes(&parent.links[j], i)
				err = cmp.Or(err, failure)
				return !isBefore
			})

			height = parent.height
			if height == 0 {
				ranks = append(ranks, level[i].first+at)
				continue
			}

			at = max(at-1, 0) // the last child whose first member precedes the target, or the first
			l := &parent.links[at]
			level[i] = branch{l.child, level[i].first + countOf(parent.links[:at]), l.count}
		}

		if err != nil {
			return nil, err
		}
	}

	return ranks, nil
}

// selection reports whether any of the ranks [from, to) is wanted.
type selection func(from, to int) bool

func between(first, end int) selection {
	return func(from, to int) bool { return max(from, first) < min(to, end) }
}

// collect returns the selected members in order. They are valid until the tree changes.
func (t *tree) collect(isWanted selection) (found []*link, err error) {
	level := []branch{{number: topNode, count: int(t.fields)}}
	for height := byte(0); len(level) > 0; height-- {
		if err := t.loadNodes(level, height); err != nil {
			return nil, err
		}

		var next []branch
		for _, b := range level {
			n := t.nodes[b.number]
			rank := b.first
			height = n.height
			for i := range n.links {
				l := &n.links[i]
				switch {
				case !isWanted(rank, rank+l.count):
					// Skip the member, or the whole subtree.
				case height == 0:
					found = append(found, l)
				default:
					next = append(next, branch{l.child, rank, l.count})
				}
				rank += l.count
			}
		}
		level = next
	}

	return found, nil
}

// edit either removes the members with the ranks [from, to), or inserts members at a rank. For an
// insertion, both ends of the range are that rank.
type edit struct {
	from, to int
	inserted []link
}

// len returns the number of members that e removes.
func (e edit) len() int { return e.to - e.from }

// addTo appends e unless it removes nothing.
func (e edit) addTo(edits []edit) []edit {
	if e.len() == 0 {
		return edits
	}
	return append(edits, e)
}

// apply makes edits whose ranks all refer to the present state. search or collect must have loaded
// their leaves. At least one member must remain.
func (t *tree) apply(edits ...edit) error {
	slices.SortFunc(edits, func(a, b edit) int { return cmp.Or(b.from-a.from, b.to-a.to) })
	top := t.nodes[topNode]
	for _, e := range edits { // from the end, so that no edit shifts the ranks of the next
		t.splice(top, e)
	}
	if err := t.balance(top); err != nil {
		return err
	}

	t.grow()

	// To shrink, the top node takes over the links of an only child.
	for top.height > 0 && len(top.links) == 1 {
		only := top.links[0]
		if err := t.loadNodes([]branch{{only.child, 0, only.count}}, top.height-1); err != nil {
			return err
		}
		top.links = t.dropNode(only.child)
		top.height--
	}
	return nil
}

// grow moves the links of an overfull top node into new children, because it must keep its number.
func (t *tree) grow() {
	for top := t.nodes[topNode]; top.isOverfull(); top.height++ {
		top.links = t.appendSplit(nil, t.addNode(top.height, top.links))
	}
}

// splice changes leaves and counts, but not the shape of the tree. The ranks are relative to n.
func (t *tree) splice(n *treeNode, e edit) {
	n.isDirty = true
	n.needsBalance = true
	if n.height == 0 {
		n.links = slices.Replace(n.links, e.from, e.to, e.inserted...)
		return
	}

	for i := range n.links {
		l := &n.links[i]
		// part is the share of the edit that falls into this child. The ranks of e then become
		// relative to the next child.
		part := edit{max(e.from, 0), min(e.to, l.count), e.inserted}
		e.from -= l.count
		e.to -= l.count
		if part.from < part.to || e.to <= 0 {
			t.splice(t.nodes[l.child], part)
			l.count += len(part.inserted) - (part.to - part.from)
		}
		if e.to <= 0 {
			return
		}
	}
}

// balance drops, merges and splits the spliced nodes below n, and updates the links to them.
func (t *tree) balance(n *treeNode) error {
	n.needsBalance = false
	if n.height == 0 {
		return nil
	}

	var underfull []int // indexes in n.links, in ascending order
	for i := 0; i < len(n.links); {
		number := n.links[i].child
		child := t.nodes[number]
		if child == nil || !child.needsBalance {
			i++
			continue
		}
		if err := t.balance(child); err != nil {
			return err
		}

		if len(child.links) > 0 && child.storedBytes() < minNodeBytes {
			underfull = append(underfull, i)
		}

		pieces := t.appendSplit(nil, number)
		n.links = slices.Replace(n.links, i, i+1, pieces...)
		i += len(pieces)
	}

	return t.merge(n, underfull)
}

// merge joins each of the given children of n with its left sibling. The first child has none, and
// stays as it is. A sorted set that is used as a sliding window removes only from that child, so it
// never needs a merge.
func (t *tree) merge(n *treeNode, children []int) error {
	children = slices.DeleteFunc(children, func(i int) bool { return i == 0 })
	var siblings []branch
	for _, i := range children {
		siblings = append(siblings, branch{n.links[i-1].child, 0, n.links[i-1].count})
	}
	if err := t.loadNodes(siblings, n.height-1); err != nil {
		return err
	}

	for _, i := range slices.Backward(children) {
		number := n.links[i-1].child
		left := t.nodes[number]
		left.links = append(left.links, t.dropNode(n.links[i].child)...)
		left.isDirty = true
		n.links = slices.Replace(n.links, i-1, i+1, t.appendSplit(nil, number)...)
	}
	return nil
}

func (n *treeNode) isOverfull() bool {
	return len(n.links) >= 2*minLinks && n.storedBytes() > maxNodeBytes
}

// appendSplit splits a dirty node as often as necessary, and appends the links to the pieces. It
// drops an empty node.
func (t *tree) appendSplit(dst []link, number int64) []link {
	n := t.nodes[number]
	switch {
	case len(n.links) == 0:
		t.dropNode(number)
		return dst
	case !n.isOverfull():
		l := link{child: number, count: countOf(n.links)}
		if t.kind == SortedKind {
			l.score, l.name = n.links[0].score, n.links[0].name
		}
		return append(dst, l)
	}
	half := len(n.links) / 2
	right := t.addNode(n.height, n.links[half:])
	n.links = n.links[:half:half]
	return t.appendSplit(t.appendSplit(dst, number), right)
}

func (t *tree) addNode(height byte, links []link) (number int64) {
	t.lastBlob++
	t.nodes[t.lastBlob] = &treeNode{height: height, links: links, isDirty: true}
	return t.lastBlob
}

// dropNode deletes a node, and returns its links.
func (t *tree) dropNode(number int64) []link {
	links := t.nodes[number].links
	delete(t.nodes, number)
	t.writeBlob(number, nil)
	return links
}

// writeNodes passes the changed nodes to the table, for its next flush. It returns the checksum of
// the top node if that has changed.
func (t *tree) writeNodes() (checksum uint64) { return t.writeNode(topNode, 0) }

// writeNode writes a node if it has changed, after its children, and returns its checksum. The
// ancestors of a changed node have changed too.
func (t *tree) writeNode(number int64, oldChecksum uint64) uint64 {
	n := t.nodes[number]
	if n == nil || !n.isDirty {
		return oldChecksum
	}
	for i := 0; n.height > 0 && i < len(n.links); i++ {
		n.links[i].checksum = t.writeNode(n.links[i].child, n.links[i].checksum)
	}
	encoded := t.encodeNode(number, n)
	t.writeBlob(number, encoded)
	return checksumIn(encoded)
}
