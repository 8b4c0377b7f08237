package compaction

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
		was, is := s.levels[i], l[i]
		if len(was) == len(is) && (len(is) == 0 || &was[0] == &is[0]) {
			continue
		}

		for len(was) > 0 && len(is) > 0 && was[0] == is[0] {
			was, is = was[1:], is[1:]
		}
		for len(was) > 0 && len(is) > 0 && was[len(was)-1] == is[len(is)-1] {
			was, is = was[:len(was)-1], is[:len(is)-1]
		}

		s.sizes[i] += tablesBytes(is) - tablesBytes(was)
		for _, m := range is {
			if hasGarbage(m) {
				s.withGarbage[i]++
			}
		}

		for _, m := range was {
			if hasGarbage(m) {
				s.withGarbage[i]--
			}
		}
		s.levels[i] = l[i]
	}

	return s.sizes
}
