package lsm

import (
	"cmp"
	"slices"
	"time"
)

// scrubMinShare is the minimum number of times per period that the scrub plan is recomputed. An
// overdue file is scheduled as if it had 1/scrubMinShare of a period left.
const scrubMinShare = 64

// scrubItem is a file to scrub: an SSTable, the WAL segment of a memtable or, if table and mem are
// both nil, the manifest together with CURRENT.
type scrubItem struct {
	table    *table
	mem      *memtable
	mark     *scrubMark
	bytes    int64         // estimated size
	read     time.Duration // DB.uptime when it was last scrubbed, or created
	tiebreak uint64        // orders files with the same read time
}

// sortScrub sorts files by due time. All have the same period, so that is the order of their last
// scrubs.
func sortScrub(items []scrubItem) {
	slices.SortFunc(items, func(a, b scrubItem) int {
		return cmp.Or(cmp.Compare(a.read, b.read), cmp.Compare(a.tiebreak, b.tiebreak))
	})
}

// scrubRate returns the lowest rate, in bytes per second, at which each of items, read in order, is
// finished within one period of its last scrub (earliest deadline first; Liu and Layland, 1973).
// The total size divided by the period would be too slow for a file whose neighbors have been
// deleted. more is added to the bytes to read. It is negative if part of the first file has been
// read.
func scrubRate(items []scrubItem, more int64, now, period time.Duration) float64 {
	rate, sum := 0.0, more
	for i := range items {
		sum += items[i].bytes
		left := max(items[i].read+period-now, period/scrubMinShare, 1)
		rate = max(rate, float64(max(sum, 1))/left.Seconds())
	}
	return rate
}

// scrubPause returns how long it takes to read the given bytes at rate.
func scrubPause(bytes, rate float64) time.Duration {
	return time.Duration(min(bytes/max(rate, 1e-9), float64(1<<32)) * float64(time.Second))
}
