package procs

import (
	"math"
	"time"
)

const (
	// targetLoad is the highest utilization that the controller plans for with fewer processors.
	// Usage measured with all processors includes spinning threads, which disappear with one.
	targetLoad = 0.75
	// saturatedLoad is the utilization above which all processors are restored. It exceeds
	// targetLoad so that random variation does not undo a reduction that was just sufficient.
	saturatedLoad = 0.9
	// idleLoad is the usage, in processors, below which a reduction saves nothing. An idle process
	// keeps all processors, because it can then be sampled less often.
	idleLoad = 0.02

	settleDelay     = 150 * time.Millisecond // how long a new count must hold to take effect
	intervalAll     = 50 * time.Millisecond  // sampling interval with all processors
	intervalReduced = 20 * time.Millisecond  // sampling interval with fewer

	// lateSample is the delay between samples that indicates overload while the number of
	// processors is reduced: the sampling goroutine had to wait for other goroutines, or its thread
	// for other processes.
	lateSample = 50 * time.Millisecond
)

// controller decides how many processors the process needs. It reads no clock, so its decisions
// depend only on its arguments.
type controller struct {
	all, current int           // processors that are available, and in use
	pendingFor   time.Duration // how long the samples have called for a different count
	maxWanted    int           // the largest count that those samples called for
}

// interval returns the time until the next sample.
func (c *controller) interval() time.Duration {
	if c.current < c.all {
		return intervalReduced
	}
	return intervalAll
}

// decide returns the number of processors to use. used is the average number of busy processors
// during the last interval, and elapsed is the length of that interval. needsAll forces all
// processors.
//
// An overloaded process gets all processors at once. Any other change waits for settleDelay.
func (c *controller) decide(used float64, elapsed time.Duration, needsAll bool) int {
	want := min(c.all, max(1, int(math.Ceil(used/targetLoad))))
	isSaturated := used > saturatedLoad*float64(c.current)
	isSampleLate := c.current < c.all && elapsed > lateSample
	switch {
	case needsAll || isSaturated || isSampleLate:
		c.pendingFor = 0
		c.maxWanted = 0
		return c.all
	case used < idleLoad:
		want = c.all
	}

	if want == c.current {
		c.pendingFor = 0
		c.maxWanted = 0
		return c.current
	}

	c.pendingFor += elapsed
	c.maxWanted = max(c.maxWanted, want)
	if c.pendingFor < settleDelay {
		return c.current
	}

	want = c.maxWanted
	c.pendingFor = 0
	c.maxWanted = 0
	return want
}

// ioBoundBlockRate is the disk read rate, in 512-byte blocks per second, above which a process gets
// all processors. It equals 1,000 pages per second. Goroutines that wait for the disk hold
// processors but use little CPU time, so CPU usage underestimates the need. With 64 network clients
// reading from disk, one processor appeared sufficient and served 8,000 pairs per second, while two
// served 13,000.
//
// Embedded readers benefit from more processors than the machine has cores, because each blocked
// reader may hold one. Network clients do not. With 8 processors on two cores, 64 clients were no
// faster, and 16 clients got 10,400 and 11,200 pairs per second instead of 15,800 and 17,900.
const ioBoundBlockRate = 8 * 1000

func isIOBound(blocks int64, elapsed time.Duration) bool {
	return float64(blocks) > ioBoundBlockRate*elapsed.Seconds()
}
