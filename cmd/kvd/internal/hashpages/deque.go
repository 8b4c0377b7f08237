package hashpages

import (
	"slices"

	"kvd/cmd/kvd/internal/collection"
)

// deque holds list elements in memory. Changes at either end take amortized constant time, which a
// MULTI or a script with many of them needs.
type deque struct {
	buf   [][]byte
	first int // buf has free space before this index
	bytes int // of the encoded elements

	hasShrunk bool // the list has lost elements at this end; see List.refill
}

func dequeOf(elements [][]byte) deque {
	return deque{buf: elements, bytes: collection.ElementBytes(elements)}
}

// all returns the elements. They are valid until the next change.
func (d *deque) all() [][]byte { return d.buf[d.first:] }

func (d *deque) len() int { return len(d.buf) - d.first }

// replace replaces all()[from:to], and returns the number of other elements that it has shifted.
func (d *deque) replace(from, to int, elements ...[]byte) (shifted int) {
	d.bytes += collection.ElementBytes(elements) - collection.ElementBytes(d.all()[from:to])
	if from > 0 || to == d.len() {
		if len(elements) != to-from {
			shifted = d.len() - to
		}
		d.buf = slices.Replace(d.buf, d.first+from, d.first+to, elements...)
		return shifted
	}

	d.first += to
	if d.first < len(elements) {
		rest := d.all()
		d.first = len(elements) + len(rest)/4
		d.buf = append(make([][]byte, d.first, d.first+len(rest)), rest...)
	}
	d.first -= len(elements)
	copy(d.all(), elements)
	return 0
}

// removeEach removes the elements in ascending, disjoint ranges, all in one pass.
func (d *deque) removeEach(ranges []edit) {
	if len(ranges) == 0 {
		return
	}
	all := d.all()
	kept := all[:ranges[0].from]
	for i, r := range ranges {
		d.bytes -= collection.ElementBytes(all[r.from:r.to])
		next := len(all)
		if i+1 < len(ranges) {
			next = ranges[i+1].from
		}
		kept = append(kept, all[r.to:next]...)
	}
	d.buf = d.buf[:d.first+len(kept)]
}
