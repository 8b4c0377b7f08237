package compaction

import (
	"bytes"
	"slices"
	"sort"

	"kvd/sstable"
)

// RangeTombstoneStack is a small number of lists, oldest first, that may overlap each other. The
// picker searches them separately, because merging them would take time linear in the number of
// tombstones whenever one is added. No list is empty.
type RangeTombstoneStack []RangeTombstones

// Flatten merges the lists into one.
func (s RangeTombstoneStack) Flatten() (all RangeTombstones) {
	for _, r := range slices.Backward(s) {
		all = all.Onto(r)
	}
	return all
}

// Overlapping returns, as one list, the tombstones that overlap the user keys [lo, hi]. The result
// is complete only within that range.
func (s RangeTombstoneStack) Overlapping(lo, hi []byte) (all RangeTombstones) {
	for _, r := range slices.Backward(s) {
		all = all.Onto(r.overlapping(lo, hi))
	}
	return all
}

// overlapping returns the tombstones that overlap the user keys [lo, hi].
func (r RangeTombstones) overlapping(lo, hi []byte) RangeTombstones {
	if len(lo) > 0 {
		from, _ := r.Find(lo)
		r = r[from:]
	}
	n := sort.Search(len(r), func(i int) bool { return bytes.Compare(r[i].Lower, hi) > 0 })
	return r[:n:n]
}

// covers reports whether the tombstones delete every entry of m.
func (s RangeTombstoneStack) covers(m *sstable.Meta) bool {
	// The last key must be covered, and so must an unbroken chain of ranges from the first key to
	// it.
	if _, ok := s.coveredUntil(m.Largest.User, m.MaxSeq); !ok {
		return false
	}
	for user := m.Smallest.User; ; {
		upper, ok := s.coveredUntil(user, m.MaxSeq)
		if !ok || before(m.Largest.User, upper) {
			return ok
		}
		user = upper
	}
}

// coveredUntil returns the highest upper bound of the tombstones that delete all versions of user
// up to seq. ok is false if there are none.
func (s RangeTombstoneStack) coveredUntil(user []byte, seq sstable.Seq) (upper []byte, ok bool) {
	for _, r := range s {
		i, in := r.Find(user)
		if !in || r[i].Seq < seq {
			continue
		}
		if !ok || before(upper, r[i].Upper) {
			upper = r[i].Upper
			ok = true
		}
	}
	return upper, ok
}

// same reports whether both stacks consist of the same slices.
func (s RangeTombstoneStack) same(other RangeTombstoneStack) bool {
	return slices.EqualFunc(s, other, func(a, b RangeTombstones) bool {
		return len(a) == len(b) && &a[0] == &b[0]
	})
}
