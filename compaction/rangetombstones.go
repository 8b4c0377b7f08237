package compaction

import (
	"bytes"
	"fmt"
	"slices"

	"kvd/sstable"
)

// RangeTombstone deletes all versions older than Seq of the keys in [Lower, Upper). Seq is the
// sequence number of the range deletion itself.
type RangeTombstone struct {
	Lower, Upper []byte // a nil Upper is unbounded
	Seq          sstable.Seq
}

// String prints the tombstone as in ["a", "c")#300.
func (t RangeTombstone) String() string {
	if t.Upper == nil {
		return fmt.Sprintf("[%q, )#%d", t.Lower, t.Seq)
	}
	return fmt.Sprintf("[%q, %q)#%d", t.Lower, t.Upper, t.Seq)
}

// RangeTombstones is an immutable list of range tombstones that are sorted by key and do not
// overlap. Where two deletions overlap, only the newer is kept. Nil is the empty list.
//
// Range tombstones belong to the tree rather than to a table. They therefore do not affect table
// bounds or levels, and a fully covered table can be dropped without being read. This requires
// that:
//
//   - a compaction drops deleted entries and records that in its outputs (sstable.Meta.Cleared);
//   - a put within a tombstone's range keeps its sequence number, which shows that it is newer,
//     even where a compaction would otherwise replace that number with 0;
//   - a tombstone is removed only when no table contains an entry that it deletes.
type RangeTombstones []RangeTombstone

// before reports whether a < b, where each is a key or an upper bound and nil is after all keys.
func before(a, b []byte) bool { return a != nil && (b == nil || bytes.Compare(a, b) < 0) }

// Find returns the index of the first tombstone that ends after the user key user, and whether it
// contains that key.
func (r RangeTombstones) Find(user []byte) (i int, in bool) {
	lo, hi := 0, len(r)
	for lo < hi {
		mid := int(uint(lo+hi) >> 1)
		if before(user, r[mid].Upper) {
			hi = mid
		} else {
			lo = mid + 1
		}
	}
	return lo, lo < len(r) && bytes.Compare(r[lo].Lower, user) <= 0
}

// Without returns the parts of r that are not covered by an equally new or newer tombstone in
// others.
func (r RangeTombstones) Without(others RangeTombstones) RangeTombstones {
	if len(r) == 0 || len(others) == 0 {
		return r
	}

	var remaining RangeTombstones
	for _, t := range r {
		for len(others) > 0 && !before(t.Lower, others[0].Upper) {
			others = others[1:]
		}

		// Cut each overlapping tombstone out of t, from left to right. t shrinks to the part after
		// it.
		isCovered := false
		for i := 0; i < len(others) && before(others[i].Lower, t.Upper) && !isCovered; i++ {
			other := others[i]
			if other.Seq < t.Seq {
				continue
			}
			if bytes.Compare(t.Lower, other.Lower) < 0 {
				remaining = append(remaining, RangeTombstone{t.Lower, other.Lower, t.Seq})
			}
			t.Lower = other.Upper
			isCovered = !before(other.Upper, t.Upper)
		}
		if !isCovered {
			remaining = append(remaining, t)
		}
	}
	return remaining
}

// Onto merges r with an older list. Where they overlap, r takes precedence.
func (r RangeTombstones) Onto(older RangeTombstones) RangeTombstones {
	if len(older) == 0 {
		return r
	}
	if len(r) == 0 {
		return older
	}

	all := make(RangeTombstones, 0, len(older)+len(r))
	lower := older[0].Lower // of the part of older[0] that is left
	advance := func() {
		older = older[1:]
		if len(older) > 0 {
			lower = older[0].Lower
		}
	}

	for _, t := range r {
		// Keep the older tombstones that end before t.
		for len(older) > 0 && !before(t.Lower, older[0].Upper) {
			all = append(all, RangeTombstone{lower, older[0].Upper, older[0].Seq})
			advance()
		}

		// Of those that overlap t, keep the part before it. A part after it remains in older.
		for len(older) > 0 && before(lower, t.Upper) {
			if bytes.Compare(lower, t.Lower) < 0 {
				all = append(all, RangeTombstone{lower, t.Lower, older[0].Seq})
			}
			if before(t.Upper, older[0].Upper) {
				lower = t.Upper
			} else {
				advance()
			}
		}
		all = append(all, t)
	}

	if len(older) > 0 {
		all = append(all, RangeTombstone{lower, older[0].Upper, older[0].Seq})
		all = append(all, older[1:]...)
	}
	return all
}

// Newest returns the highest sequence number.
func (r RangeTombstones) Newest() (newest sstable.Seq) {
	for _, t := range r {
		newest = max(newest, t.Seq)
	}
	return newest
}

// mayDeleteFrom reports whether t may delete an entry of m: their key ranges overlap, m has an
// entry that is older than t, and no compaction has already applied t to m (see
// sstable.Meta.Cleared).
func (t *RangeTombstone) mayDeleteFrom(m *sstable.Meta) bool {
	return m.MinSeq < t.Seq && m.Cleared < t.Seq && before(m.Smallest.User, t.Upper) &&
		bytes.Compare(t.Lower, m.Largest.User) <= 0
}

// Ended returns the tombstones in r that are obsolete, because no table contains an entry that they
// delete.
func (l *Levels) Ended(r RangeTombstones) (ended RangeTombstones) {
	for _, t := range r {
		touched := false
		for level := 0; level < NumLevels && !touched; level++ {
			touched = slices.ContainsFunc(l.Overlaps(level, t.Lower, t.Upper), t.mayDeleteFrom)
		}
		if !touched {
			ended = append(ended, t)
		}
	}
	return ended
}

// Over returns the sequence number of the tombstone that contains user, or 0 if there is none. Keys
// must be passed in ascending order, because Over removes from r the tombstones that end at or
// before user.
func (r *RangeTombstones) Over(user []byte) sstable.Seq {
	for len(*r) > 0 && !before(user, (*r)[0].Upper) {
		*r = (*r)[1:]
	}
	if len(*r) == 0 || bytes.Compare((*r)[0].Lower, user) > 0 {
		return 0
	}
	return (*r)[0].Seq
}
