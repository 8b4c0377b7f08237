package procs

import (
	"runtime"
	"time"
)

// Gatherer is how one goroutine lets others go first before it begins something that all who have
// come by then share, such as a sync. The zero Gatherer is ready.
//
// Where nobody waits for the processor that returns at once. Where somebody does, the
// machine is what limits, and larger groups save it work: three nodes and their 64 callers on two
// cores make a fifth more durable writes, with a fifth fewer syncs.
//
// A program that computes without a pause keeps the processor for milliseconds when it is offered.
// While offers take that long on average, few turns make one.
type Gatherer struct {
	mean      time.Duration // of the last offers
	skipsLeft int           // turns without one
}

const (
	// gatherYields lets what was just queued for the network reach the system: it passes three
	// goroutines.
	gatherYields = 3
	// gatherMost is half of the time slice of a program that computes.
	maxMeanGather = 1500 * time.Microsecond
	gatherSkips   = 255
)

// Gather lets goroutines and threads run that are waiting to. Without Follow it does nothing.
func (g *Gatherer) Gather() {
	if maxProcs.Load() == 0 || g.shouldSkip() {
		return
	}
	began := time.Now()
	for range gatherYields {
		runtime.Gosched()
	}
	yieldThread()
	g.record(time.Since(began))
}

func (g *Gatherer) shouldSkip() bool {
	if g.skipsLeft == 0 {
		return false
	}
	g.skipsLeft--
	return true
}

func (g *Gatherer) record(d time.Duration) {
	g.mean += (min(d, 4*maxMeanGather) - g.mean) / 16
	if g.mean > maxMeanGather {
		g.skipsLeft = gatherSkips
	}
}
