package hashpages

import (
	"encoding/binary"
	"math"
	"slices"
)

const (
	// minTombstoneMembers is the size of the smallest removal that gets a range tombstone.
	minTombstoneMembers = 128
	// While a sorted set has maxTombstones, members are removed from their pages one by one.
	maxTombstones = 1024
	// Each write purges purgedPages pages while there are range tombstones. One that adds a
	// tombstone purges minTombstoneMembers pages, which limits how many tombstones accumulate.
	purgedPages = 4
	// maxMergedPages limits the pages by which one write shrinks a sorted set.
	maxMergedPages = 64
)

// tombstones are the range tombstones in the root of a sorted set. A large sorted set stores each
// member twice: in a page, by name, and in a tree that is ordered by score (tree.go). The members
// of a range of scores are adjacent in the tree, but scattered over more pages than a transaction
// can write. They are therefore removed at once only from the tree and from the totals of the root,
// and a tombstone hides them in the pages.
//
// Tombstones are numbered in sequence, and a page records the latest number when it is written.
// Whenever the page is loaded, its entries in the ranges of later tombstones are dropped. To purge
// a page is to load it and write it back. Each write of the sorted set purges a few pages, and a
// round is one such pass over all pages. The end of a round drops the tombstones that existed at
// its start.
type tombstones struct {
	ranges    []scoreRange // oldest first
	sequence  uint64       // the number of tombstones that the sorted set has ever had
	purging   uint64       // how many of the ranges the current round purges; 0 between rounds
	pagesLeft uint64       // the round has yet to rewrite the pages below this number
}

// scoreRange includes both ends.
type scoreRange struct{ low, high float64 }

func (r scoreRange) covers(e entry) bool {
	score := scoreOf(e.value.data)
	return r.low <= score && score <= r.high
}

// decodeLive is decodeEntries for a page of a sorted set.
func (s *tombstones) decodeLive(dst []entry, b []byte) ([]entry, error) {
	sequence, n := binary.Uvarint(b)
	if n <= 0 || sequence > s.sequence || s.sequence-sequence > uint64(len(s.ranges)) {
		return nil, ErrCorrupt
	}

	entries, err := decodeEntries(dst, b[n:])
	for i := range entries {
		if v := &entries[i].value; v.size != scoreBytes || math.IsNaN(scoreOf(v.data)) {
			return nil, ErrCorrupt
		}
	}

	// Apply the tombstones that have been added since the page was written.
	for _, r := range s.ranges[len(s.ranges)-int(s.sequence-sequence):] {
		entries = slices.DeleteFunc(entries, r.covers)
	}
	return entries, err
}

// addTombstone removes members from the pages and the totals by adding a range tombstone. They must
// be in order, and must include every member whose score lies between those of the first and the
// last.
func (t *table) addTombstone(members []*link) {
	r := scoreRange{members[0].score, members[len(members)-1].score}
	t.removed.ranges = append(t.removed.ranges, r)
	t.removed.sequence++
	t.hasNewTombstone = true
	for _, p := range t.cache {
		p.entries = slices.DeleteFunc(p.entries, r.covers)
	}
	for _, m := range members {
		e := entry{m.name, item{size: scoreBytes}}
		t.addToTotals(&e, -1)
		// This deletes the blob of a long name.
		t.setItem(&e.name, nil)
	}
}

// purge rewrites the next pages of the current round, from the last page down. Splits and merges
// cannot make it miss an entry, because they rewrite both of their pages.
func (t *table) purge() error {
	s := &t.removed
	pages := uint32(purgedPages)
	if len(s.ranges) == 0 {
		return nil
	}

	if t.hasNewTombstone {
		pages = minTombstoneMembers
	}
	if s.purging == 0 { // begin a round
		s.purging = uint64(len(s.ranges))
		s.pagesLeft = uint64(t.pages)
	}

	end := uint32(min(s.pagesLeft, uint64(t.pages)))
	first := end - min(pages, end)
	if err := t.load(pageNumbers(first, end)); err != nil {
		return err
	}

	for number := first; number < end; number++ {
		t.cache[number].isDirty = true
	}

	s.pagesLeft = uint64(first)
	if first == 0 { // the round is complete
		s.ranges = s.ranges[s.purging:]
		s.purging = 0
	}
	return nil
}
