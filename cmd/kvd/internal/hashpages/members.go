package hashpages

import (
	"bytes"
	"math"
	"slices"

	"kvd/cmd/kvd/internal/collection"
)

// A large sorted set stores each member twice: in a page, which finds its score by name (table.go),
// and as a link in a leaf of the tree, which finds it by score or by rank (tree.go). The operations
// in this file keep the two in agreement. The rank of a member is the number of members that
// precede it. A long name is stored once, in a blob that the page and the link both refer to
// (format.go).

func openTree(t *table) *tree { return &tree{table: t, nodes: map[int64]*treeNode{}} }

// buildTree adds the tree to a new table that has the given members.
func buildTree(built *table, members []collection.Member) {
	collection.Sort(members)
	t := openTree(built)
	t.nodes[topNode] = &treeNode{}
	_ = t.apply(edit{inserted: t.linksTo(members)}) // it has nothing to read, so it cannot fail
	t.writeNodes()
}

// linksTo returns the links for members that are in loaded pages.
func (t *tree) linksTo(members []collection.Member) []link {
	links := make([]link, len(members))
	for i, m := range members {
		links[i] = link{score: m.Score, name: item{data: m.Name, size: len(m.Name)}, count: 1}
		if len(m.Name) > maxInlineBytes { // the link shares the blob of the entry
			p, at := t.find(t.nameOf(m.Name))
			links[i].name = p.entries[at].name
		}
	}
	return links
}

// readName returns the name of a member.
func (t *tree) readName(l *link) (_ []byte, err error) {
	if l.name.blob != 0 {
		err = t.loadBlobs([]*item{&l.name})
	}
	return t.dataOf(&l.name), err
}

// readMembers returns the members of links.
func (t *tree) readMembers(links []*link) ([]collection.Member, error) {
	names, err := t.elementsOf(links)
	if err != nil {
		return nil, err
	}
	members := make([]collection.Member, len(links))
	for i, l := range links {
		members[i] = collection.Member{Score: l.score, Name: names[i]}
	}
	return members, nil
}

func (t *tree) selectMembers(isWanted selection) ([]collection.Member, error) {
	links, err := t.collect(isWanted)
	if err != nil {
		return nil, err
	}
	return t.readMembers(links)
}

// countThrough returns, for each target, the number of members that precede or equal it.
func (t *tree) countThrough(targets ...collection.Member) ([]int, error) {
	return t.search(len(targets), func(l *link, i int) (bool, error) {
		if l.score != targets[i].Score {
			return l.score < targets[i].Score, nil
		}
		name, err := t.readName(l)
		return bytes.Compare(name, targets[i].Name) <= 0, err
	})
}

// replaceMembers removes existing members and adds others. Both lists must be sorted, as for
// collection.Ranking.Replace. A member whose score changes is in both. The parameter named gone has
// the names that are removed and not added again.
func (t *tree) replaceMembers(removed, added []collection.Member, gone [][]byte) error {
	ranks, err := t.countThrough(slices.Concat(removed, added)...)
	if err != nil {
		return err
	}

	var edits []edit
	// A removed member is in the tree, so its count includes itself, and its rank is end-1.
	for i, end := range ranks[:len(removed)] {
		if end == 0 || (i > 0 && end <= ranks[i-1]) {
			return ErrCorrupt // the pages have a member that the tree lacks
		}
		edits = append(edits, edit{from: end - 1, to: end})
	}

	if err := t.removeNames(gone); err != nil {
		return err
	}
	if err := t.set(ScoreFields(added)); err != nil {
		return err
	}

	// New members that have the same rank are inserted by one edit.
	ranks = ranks[len(removed):]
	for links := t.linksTo(added); len(links) > 0; {
		n := 1
		for n < len(ranks) && ranks[n] == ranks[0] {
			n++
		}
		edits = append(edits, edit{ranks[0], ranks[0], links[:n]})
		ranks = ranks[n:]
		links = links[n:]
	}
	return t.apply(edits...)
}

// removeRange removes the members with the ranks [from, to). At least one member must remain. For a
// large range it does not rewrite the pages, but adds a range tombstone, which marks a range of
// scores in them as removed; see the type tombstones.
func (t *tree) removeRange(from, to int) error {
	const pointerBytes = 16 // the slices below hold two pointers for each removed member
	if err := reserve(t.from, (to-from)*pointerBytes); err != nil {
		return err
	}

	links, err := t.collect(between(from-1, to+1))
	if err != nil {
		return err
	}

	// The scores of the neighbors that remain. NaN means that there is none, and equals no score.
	below := math.NaN()
	above := math.NaN()
	if from > 0 {
		below = links[0].score
		links = links[1:]
	}
	if n := to - from; len(links) > n {
		above = links[n].score
		links = links[:n]
	}

	// A range tombstone cannot separate members with equal scores. Those that are tied with a
	// neighbor are therefore removed from their pages one by one.
	var tied, covered []*link
	for _, l := range links {
		if l.score == below || l.score == above {
			tied = append(tied, l)
		} else {
			covered = append(covered, l)
		}
	}

	if len(covered) >= minTombstoneMembers && len(t.removed.ranges) < maxTombstones {
		t.addTombstone(covered)
		links = tied
	}

	members, err := t.readMembers(links)
	if err != nil {
		return err
	}
	if err := t.removeNames(collection.NamesOf(members)); err != nil {
		return err
	}
	return t.apply(edit{from: from, to: to})
}
