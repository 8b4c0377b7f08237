package procs

import (
	"runtime"
	"time"
)

// Gatherer is how one goroutine lets others go first before it begins something that all who have
// come by then share, such as a sync. The zero Gatherer is ready.
//
// Where nobody waits for the processor that takes less than a microsecond. Where somebody does, the
// machine is what limits, and larger groups save it work: three nodes and their 64 callers on two
// cores make a fifth more durable writes, with a fifth fewer syncs.
//
// A program that computes without a pause keeps the processor for milliseconds when it is offered.
// After each such wait more turns go by without an offer, after each short one half as many.
type Gatherer struct{ last, left int }

const (
	// gatherYields lets what was just queued for the network reach the system: it passes three
	// goroutines.
	gatherYields = 3
	skippedMost  = 1023
)

// Gather lets goroutines and threads run that are waiting to. Without Follow it does nothing.
func (g *Gatherer) Gather() {
	if all.Load() == 0 || g.skips() {
		return
	}
	began := time.Now()
	for range gatherYields {
		runtime.Gosched()
	}
	yieldThread()
	g.took(time.Since(began))
}

func (g *Gatherer) skips() bool {
	if g.left == 0 {
		return false
	}
	g.left--
	return true
}

func (g *Gatherer) took(d time.Duration) {
	if d < longYield {
		g.last /= 2
		return
	}
	g.last = min(4*g.last+1, skippedMost)
	g.left = g.last
}
