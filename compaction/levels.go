package compaction

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"kvd/sstable"
)

// NumLevels is the number of levels of the tree, level 0 included.
const NumLevels = 7

const bottomLevel = NumLevels - 1

// Levels lists the tables in each level of the LSM tree.
//
// L0 holds flushed memtables, newest first, which may overlap. Each deeper level is sorted by key,
// and no user key occurs in two of its tables. The versions of a key in one level are newer than
// all its versions in deeper levels.
//
// A Levels is an immutable value that any number of goroutines may read. Apply allocates new slices
// for the levels that change and shares the others.
type Levels [NumLevels][]*sstable.Meta

// Sizes holds the total table size of each level, in bytes.
type Sizes [NumLevels]uint64

// Total returns the bytes of all levels.
func (s *Sizes) Total() uint64 {
	var n uint64
	for _, b := range s {
		n += b
	}
	return n
}

// Sizes adds up the bytes of each level.
func (l *Levels) Sizes() Sizes {
	var s Sizes
	for i := range l {
		s[i] = tablesBytes(l[i])
	}
	return s
}

// Bottom returns the deepest level that has tables, 0 for an empty tree.
func (l *Levels) Bottom() int {
	for i := bottomLevel; i > 0; i-- {
		if len(l[i]) > 0 {
			return i
		}
	}
	return 0
}

// Overlaps returns the tables of a level whose user keys intersect [lo, hi], in their order within
// that level. A nil bound is unbounded. Below L0, it takes O(log n) time and the result aliases the
// level, so the caller must not modify it. In L0 it takes O(n) time.
func (l *Levels) Overlaps(level int, lo, hi []byte) []*sstable.Meta {
	tables := l[level]
	if level == 0 {
		var found []*sstable.Meta
		for _, m := range tables {
			if m.Overlaps(lo, hi) {
				found = append(found, m)
			}
		}
		return found
	}

	from, to := 0, len(tables)
	if lo != nil {
		from = searchLargest(tables, lo)
	}
	if hi != nil {
		to = from + searchAfter(tables[from:], hi)
	}
	return tables[from:to:to]
}

// searchLargest returns the index of the first table that ends at or after user.
func searchLargest(tables []*sstable.Meta, user []byte) int {
	i, j := 0, len(tables)
	for i < j {
		h := int(uint(i+j) >> 1)
		if bytes.Compare(tables[h].Largest.User, user) < 0 {
			i = h + 1
		} else {
			j = h
		}
	}
	return i
}

// searchAfter returns the index of the first table that starts after user. It uses exponential
// search, because Overlaps nearly always finds the result close to the front.
func searchAfter(tables []*sstable.Meta, user []byte) int {
	i := 0
	j := 0
	step := 1
	for j < len(tables) && bytes.Compare(tables[j].Smallest.User, user) <= 0 {
		i = j + 1
		j += step
		step *= 2
	}

	j = min(j, len(tables))
	for i < j {
		h := int(uint(i+j) >> 1)
		if bytes.Compare(tables[h].Smallest.User, user) <= 0 {
			i = h + 1
		} else {
			j = h
		}
	}
	return i
}

// Change lists the tables to remove from and add to each level. Below L0, both lists are sorted by
// key.
type Change struct {
	Removed, Added [NumLevels][]*sstable.Meta
}

// Apply returns the levels after the change, sharing unchanged levels with l. It returns an error
// if the change removes a missing table or leaves overlapping tables below L0.
func (l *Levels) Apply(c *Change) (Levels, error) {
	next := *l
	for i := range next {
		if len(c.Removed[i]) == 0 && len(c.Added[i]) == 0 {
			continue
		}
		var err error
		if i == 0 {
			next[i], err = spliceL0(l[i], c.Removed[i], c.Added[i])
		} else {
			next[i], err = spliceSorted(l[i], c.Removed[i], c.Added[i])
		}
		if err != nil {
			return *l, fmt.Errorf("apply change to level %d: %w", i, err)
		}
	}

	return next, nil
}

// spliceL0 implements Apply for L0.
func spliceL0(tables, removed, added []*sstable.Meta) ([]*sstable.Meta, error) {
	out := make([]*sstable.Meta, 0, len(tables)+len(added))
	gone := make(map[uint64]bool, len(removed))
	for _, m := range removed {
		gone[m.Num] = true
	}

	for _, m := range tables {
		if !gone[m.Num] {
			out = append(out, m)
		}
	}

	if n := len(tables) - len(out); n != len(removed) {
		return nil, fmt.Errorf("cannot remove %d SSTables: only %d are present", len(removed), n)
	}

	out = append(out, added...)
	sortL0(out)
	return out, nil
}

// spliceSorted implements Apply below L0. It copies unchanged ranges in bulk and checks the order
// only next to changed tables.
func spliceSorted(tables, removed, added []*sstable.Meta) ([]*sstable.Meta, error) {
	out := make([]*sstable.Meta, 0, max(len(tables)+len(added)-len(removed), 0))
	put := func(adjacent ...*sstable.Meta) error {
		if len(out) > 0 && len(adjacent) > 0 {
			if err := checkNeighbours(out[len(out)-1], adjacent[0]); err != nil {
				return err
			}
		}
		out = append(out, adjacent...)
		return nil
	}

	// Apply the removals and additions in key order. At the same key, the removal comes first.
	for len(removed) > 0 || len(added) > 0 {
		isRemoval := len(added) == 0 || (len(removed) > 0 &&
			bytes.Compare(removed[0].Smallest.User, added[0].Smallest.User) <= 0)
		next := added
		if isRemoval {
			next = removed
		}

		// Copy the unchanged tables before it.
		at := searchSmallest(tables, next[0].Smallest.User)
		if err := put(tables[:at]...); err != nil {
			return nil, err
		}
		tables = tables[at:]

		if !isRemoval {
			if err := put(added[0]); err != nil {
				return nil, err
			}
			added = added[1:]
			continue
		}

		if len(tables) == 0 || tables[0].Num != removed[0].Num {
			return nil, fmt.Errorf("cannot remove SSTable %d: not present", removed[0].Num)
		}
		tables = tables[1:]
		removed = removed[1:]
	}

	if err := put(tables...); err != nil {
		return nil, err
	}
	return out, nil
}

// searchSmallest returns the index of the first table that starts at or after user. It tries the
// first table before searching, because the tables of one change are adjacent.
func searchSmallest(tables []*sstable.Meta, user []byte) int {
	if len(tables) == 0 || bytes.Compare(tables[0].Smallest.User, user) >= 0 {
		return 0
	}
	i, j := 1, len(tables)
	for i < j {
		h := int(uint(i+j) >> 1)
		if bytes.Compare(tables[h].Smallest.User, user) < 0 {
			i = h + 1
		} else {
			j = h
		}
	}
	return i
}

// Sort sorts every level in place. It is for callers that build a Levels from a log of changes, and
// must be called before the Levels is shared.
func (l *Levels) Sort() {
	sortL0(l[0])
	for i := 1; i < NumLevels; i++ {
		slices.SortFunc(l[i], func(a, b *sstable.Meta) int {
			return sstable.Compare(a.Smallest, b.Smallest)
		})
	}
}

// sortL0 sorts L0 tables newest first. Tables from one flush, which have equal sequence bounds and
// disjoint keys, are sorted by file number to make the order deterministic.
func sortL0(tables []*sstable.Meta) {
	slices.SortFunc(tables, func(a, b *sstable.Meta) int {
		return cmp.Or(cmp.Compare(b.MaxSeq, a.MaxSeq), cmp.Compare(b.Num, a.Num))
	})
}

func tablesBytes(tables []*sstable.Meta) uint64 {
	var n uint64
	for _, m := range tables {
		n += m.Bytes
	}
	return n
}
