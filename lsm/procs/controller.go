package procs

import (
	"math"
	"time"
)

const (
	// fill is how busy fewer processors may become. Threads that look for work in vain are part of
	// what is measured with all; on one there are none.
	targetLoad = 0.75
	// full is how busy processors are that do not suffice. It is above fill, so that what was just
	// enough does not become too little by chance.
	saturatedLoad = 0.9
	// idle is the use at which a process saves nothing by fewer processors: all of them need no
	// frequent looks.
	idleLoad = 0.02

	settleDelay     = 150 * time.Millisecond // that fewer must have been enough
	intervalAll     = 50 * time.Millisecond  // between looks while there are all processors
	intervalReduced = 20 * time.Millisecond  // otherwise

	// late is how long after the last one a look comes, with few processors, if the goroutine that
	// looks has to wait for others, or its thread for those of other processes.
	lateSample = 50 * time.Millisecond
)

// fit decides how many processors are enough.
type controller struct {
	all, current int
	elapsed      time.Duration // for which another number would have been right
	maxWanted    int           // the largest of those numbers
}

func (f *controller) interval() time.Duration {
	if f.current < f.all {
		return intervalReduced
	}
	return intervalAll
}

// look returns how many processors there should be, given how many were busy on average over the
// time since the last look, and whether work was announced.
func (f *controller) decide(used float64, over time.Duration, announced bool) int {
	want := min(f.all, max(1, int(math.Ceil(used/targetLoad))))
	isReduced := f.current < f.all
	switch {
	case announced, used > saturatedLoad*float64(f.current), isReduced && over > lateSample:
		f.elapsed, f.maxWanted = 0, 0
		return f.all
	case used < idleLoad:
		want = f.all
	}
	if want == f.current {
		f.elapsed, f.maxWanted = 0, 0
		return f.current
	}
	f.elapsed, f.maxWanted = f.elapsed+over, max(f.maxWanted, want)
	if f.elapsed < settleDelay {
		return f.current
	}
	want = f.maxWanted
	f.elapsed, f.maxWanted = 0, 0
	return want
}

// manyBlocks is how much is read from disks, in blocks a second, where all processors are needed: a
// thousand pages. Goroutines that wait for a disk hold processors for a while and use little of
// them, so what they use does not tell: 64 callers over a network who read from a disk got 8
// thousand pairs a second with one processor, which was said to be enough, and 13 with two.
//
// Readers within a program gain from more processors than the machine has, for each that waits may
// keep one. Callers over a network do not: 64 got no more with 8 on two cores, and 16 got 10.4 and
// 11.2 thousand instead of 15.8 and 17.9.
const ioBoundBlockRate = 8 * 1000

func isIOBound(blocks int64, over time.Duration) bool {
	return float64(blocks) > ioBoundBlockRate*over.Seconds()
}
