package memindex

import (
	"slices"

	"kvd/sstable/rcu"
)

// RetainedRuns measures the memory of the runs of a memtable that open iterators retain. A new run
// replaces the previous one, but an iterator, called a holder, keeps the run with which it began.
// RetainedRuns does not retain the runs itself. It is not safe for concurrent use.
type RetainedRuns struct{ runs []heldRun }

type heldRun struct {
	holders *rcu.Counter
	bytes   int
}

// minWatchedItems excludes the runs that are not much larger than their counter would be.
const minWatchedItems = 1024

// Watch counts the holders of r, the memtable's latest run, from now on. It forgets the earlier
// runs that have no holders left. It must be called before r is shared.
func (h *RetainedRuns) Watch(r *Run) {
	if len(r.Items) < minWatchedItems {
		return
	}
	h.runs = slices.DeleteFunc(h.runs, func(old heldRun) bool { return old.holders.Sum() == 0 })

	r.holders = new(rcu.Counter)
	h.runs = append(h.runs, heldRun{r.holders, len(r.Items) * runItemBytes})
}

// Bytes returns the size of the latest run, and of the earlier ones that had holders when it was
// made.
func (h *RetainedRuns) Bytes() (total int) {
	for _, r := range h.runs {
		total += r.bytes
	}
	return total
}

// AddHolders records that n more iterators retain the items of r. n may be negative.
func (r *Run) AddHolders(n int64) {
	if r.holders != nil {
		r.holders.Add(n)
	}
}
