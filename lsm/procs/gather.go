package procs

import (
	"runtime"
	"time"
)

// Gatherer lets a goroutine yield before it starts a shared operation, such as a group commit, so
// that more callers can join the group. The zero value is ready to use. A Gatherer is not safe for
// concurrent use.
//
// If nothing else is runnable, the yield returns immediately. Otherwise the machine is CPU-bound,
// and larger groups save work: three nodes and 64 clients on two cores complete 20% more durable
// writes with 20% fewer syncs.
//
// A CPU-bound program keeps the processor for milliseconds after a yield. While yields take that
// long on average, most calls of Gather skip the yield.
type Gatherer struct {
	mean      time.Duration // moving average of the duration of a yield
	skipsLeft int           // calls of Gather that will not yield
}

const (
	// gatherYields is the number of goroutines that a queued network message passes through before
	// it reaches the kernel.
	gatherYields = 3
	// maxMeanGather is half the time slice of a CPU-bound program. While the mean is higher, each
	// yield is followed by gatherSkips calls that do not yield.
	maxMeanGather = 1500 * time.Microsecond
	gatherSkips   = 255
)

// Gather yields to runnable goroutines and threads. It does nothing unless [Follow] is running.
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
