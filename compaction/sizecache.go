package compaction

import "kvd/sstable"

// sizeCache caches the totals of the most recently seen Levels. A changed level usually differs
// from its previous state in one contiguous range, so update compares pointers from both ends and
// sums only the tables in between. This relies on the slices of a Levels being immutable.
type sizeCache struct {
	levels      Levels
	sizes       Sizes
	withGarbage [NumLevels]int // number of tables for which hasGarbage is true
}

// update returns the size of each level of l.
func (s *sizeCache) update(l *Levels) Sizes {
	for i := range l {
		removed := s.levels[i]
		added := l[i]
		if isSameSlice(removed, added) {
			continue
		}

		// Trim the tables that both states have in common, from each end.
		for len(removed) > 0 && len(added) > 0 && removed[0] == added[0] {
			removed = removed[1:]
			added = added[1:]
		}
		for len(removed) > 0 && len(added) > 0 && removed[len(removed)-1] == added[len(added)-1] {
			removed = removed[:len(removed)-1]
			added = added[:len(added)-1]
		}

		s.sizes[i] += tablesBytes(added) - tablesBytes(removed)
		for _, m := range added {
			if hasGarbage(m) {
				s.withGarbage[i]++
			}
		}
		for _, m := range removed {
			if hasGarbage(m) {
				s.withGarbage[i]--
			}
		}
		s.levels[i] = l[i]
	}

	return s.sizes
}

// isSameSlice reports whether two states of a level are the same memory. The slices of a Levels are
// immutable, so the level is then unchanged.
func isSameSlice(a, b []*sstable.Meta) bool {
	return len(a) == len(b) && (len(a) == 0 || &a[0] == &b[0])
}
