package version

import "cmp"

// A blind write is one without a causal context. Its client expects one value, as from a standalone
// node, and would not resolve siblings. Of concurrent blind values, a read therefore returns only
// the latest, which hides the others. The context of the read covers them all.
//
// A merge must not drop the hidden values instead. A write whose timestamp is too low finds that
// out by seeing its value beside an earlier one, and then repeats itself; see package overwrite. If
// its value were gone, it would take itself for replaced. For a similar reason only a value hides
// others: a tombstone that one replica has yet to purge could hide a write that began long after.

// CompareSiblings is the order in which last-write-wins ranks values.
func CompareSiblings(a, b Sibling) int {
	return cmp.Or(cmp.Compare(a.Stamp, b.Stamp), compareDots(a.Dot, b.Dot))
}

// lastBlind returns the latest of the blind values that have not expired at now, or nil if it could
// hide none.
func (o *Object) lastBlind(now int64) (last *Sibling) {
	if len(o.Siblings) < 2 {
		return nil
	}
	for i := range o.Siblings {
		s := &o.Siblings[i]
		if s.IsBlind && !s.expired(now) && (last == nil || last.isHiddenBy(s)) {
			last = s
		}
	}
	return last
}

// isHiddenBy reports whether s loses to last, a result of lastBlind.
func (s *Sibling) isHiddenBy(last *Sibling) bool {
	return last != nil && s.IsBlind && CompareSiblings(*s, *last) < 0
}
