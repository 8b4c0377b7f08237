package compaction

import (
	"bytes"
	"fmt"
	"slices"

	"kvd/sstable"
)

// RangeTombstone says that everything written up to Seq of the keys in [Lower, Upper) is deleted.
type RangeTombstone struct {
	Lower, Upper []byte // nil Upper: open
	Seq          sstable.Seq
}

// String prints the tombstone as in ["a", "c")#300.
func (t RangeTombstone) String() string {
	if t.Upper == nil {
		return fmt.Sprintf("[%q, )#%d", t.Lower, t.Seq)
	}
	return fmt.Sprintf("[%q, %q)#%d", t.Lower, t.Upper, t.Seq)
}

// RangeTombstones are in the order of keys and do not overlap: where one lies over another, only
// the newer is there. A list is never changed. Nil is an empty one.
//
// They belong to the tree as a whole and not to a table. So a table whose keys are all deleted goes
// without being read, and bounds and levels know nothing of them. What is asked of the rest:
//
//   - a compaction drops what is deleted, and tells its outputs (sstable.Meta.Cleared);
//   - a put of a key that a tombstone lies over keeps its sequence number, by which it is newer;
//   - a tombstone ends when no table has anything left that it deletes.
type RangeTombstones []RangeTombstone

// before compares a key, or the end of a range, with the end of a range: nil is behind all keys.
func before(a, b []byte) bool { return a != nil && (b == nil || bytes.Compare(a, b) < 0) }

// Find returns the index of the first tombstone that ends behind user, and whether user is in it.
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

// Under returns those that share keys with [lower, upper); a nil upper is open.
func (r RangeTombstones) Under(lower, upper []byte) RangeTombstones {
	from, _ := r.Find(lower)
	to := from
	for to < len(r) && before(r[to].Lower, upper) {
		to++
	}
	return r[from:to:to]
}

// Without returns what is left of r where others have nothing as new.
func (r RangeTombstones) Without(others RangeTombstones) RangeTombstones {
	if len(r) == 0 || len(others) == 0 {
		return r
	}
	var left RangeTombstones
	for _, t := range r {
		for len(others) > 0 && !before(t.Lower, others[0].Upper) {
			others = others[1:]
		}
		gone := false
		for i := 0; i < len(others) && before(others[i].Lower, t.Upper) && !gone; i++ {
			o := others[i]
			if o.Seq < t.Seq {
				continue
			}
			if bytes.Compare(t.Lower, o.Lower) < 0 {
				left = append(left, RangeTombstone{t.Lower, o.Lower, t.Seq})
			}
			t.Lower, gone = o.Upper, !before(o.Upper, t.Upper)
		}
		if !gone {
			left = append(left, t)
		}
	}
	return left
}

// Onto lays r over an older list.
func (r RangeTombstones) Onto(older RangeTombstones) RangeTombstones {
	older = older.Without(r)
	if len(older) == 0 {
		return r
	}
	if len(r) == 0 {
		return older
	}
	all := slices.Concat(older, r)
	slices.SortFunc(all, func(a, b RangeTombstone) int { return bytes.Compare(a.Lower, b.Lower) })
	return all
}

// Newest returns the highest sequence number.
func (r RangeTombstones) Newest() (newest sstable.Seq) {
	for _, t := range r {
		newest = max(newest, t.Seq)
	}
	return newest
}

// touches reports whether the table may have something that the tombstone deletes.
func (t *RangeTombstone) mayDeleteFrom(m *sstable.Meta) bool {
	return m.MinSeq < t.Seq && m.Cleared < t.Seq && before(m.Smallest.User, t.Upper) &&
		bytes.Compare(t.Lower, m.Largest.User) <= 0
}

// covers reports whether all of the table is deleted.
func (r RangeTombstones) covers(m *sstable.Meta) bool {
	i, in := r.Find(m.Smallest.User)
	for in && r[i].Seq > m.MaxSeq {
		if before(m.Largest.User, r[i].Upper) {
			return true
		}
		i++
		in = i < len(r) && bytes.Equal(r[i-1].Upper, r[i].Lower)
	}
	return false
}

// Ended returns those under which the tree has nothing left that they delete.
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

// Over returns the number of the tombstone over user, 0 if there is none. Keys come in order: r
// loses the tombstones that are behind.
func (r *RangeTombstones) Over(user []byte) sstable.Seq {
	for len(*r) > 0 && !before(user, (*r)[0].Upper) {
		*r = (*r)[1:]
	}
	if len(*r) == 0 || bytes.Compare((*r)[0].Lower, user) > 0 {
		return 0
	}
	return (*r)[0].Seq
}
