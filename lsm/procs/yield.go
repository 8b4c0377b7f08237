package procs

import (
	"runtime"
	"sync/atomic"
	"time"
)

// Yielder lets a background goroutine yield its processor between steps of about 50 us without
// being starved. The zero value is ready to use. A Yielder is not safe for concurrent use.
//
// A CPU-bound goroutine, such as a reader of cached data, runs for 10 ms before it is preempted.
// With two of them on two processors, a flush that yielded after every step would advance one step
// per 10 ms and stall writers for seconds. A yield that takes longYield or more, a long yield,
// therefore earns a time slice of the same length, during which Yield does not yield.
//
// While one Yielder uses its slice, the yields of the others take long. If that earned them slices
// in turn, one disturbance would keep them all in slices forever. The time that other Yielders
// spend in their slices is therefore subtracted from the length of a yield.
//
// A slice delays timers, and writers that were throttled or preempted. Slices are therefore granted
// only while long yields take more than a quarter of the time, that is, more than a third of the
// time spent on work. The field starved accumulates that difference. Of 9 million overwrites during
// two compactions and a flush, 144 took more than 20 ms without this rule, and 103 with it.
type Yielder struct {
	slice     time.Duration // work remaining until the next yield
	lastCheck time.Time
	starved   time.Duration // time lost to long yields, minus a third of the work since
}

const (
	// longYield is the duration from which a yield is assumed to have waited for a CPU-bound
	// goroutine. Goroutines that yield themselves return the processor sooner.
	longYield = 2 * time.Millisecond
	// maxSlice is how long the Go scheduler lets a goroutine run before it preempts it.
	maxSlice = 10 * time.Millisecond
	// maxStep caps the work that is counted for one step. A longer step was waiting for a processor
	// or for the disk.
	maxStep = time.Millisecond
	// minStarved is the value of starved from which slices are granted. Three yields of 10 ms or
	// more reach it, but a single pause of the machine does not. maxStarved bounds how long a
	// Yielder remembers starvation.
	minStarved = 25 * time.Millisecond
	maxStarved = 40 * time.Millisecond
)

// sliceWork is the total work that all Yielders have done in their slices, in nanoseconds.
var sliceWork atomic.Int64

// Yield lets other goroutines run, unless the caller is within a time slice that it has earned.
func (y *Yielder) Yield() {
	if now := time.Now(); y.due(now) {
		before := sliceWork.Load()
		runtime.Gosched()
		// Now is this package's function for the number of processors, on which the slices of other
		// Yielders run in parallel.
		otherSlices := time.Duration(sliceWork.Load()-before) / time.Duration(Now())
		y.resume(now, time.Now(), otherSlices)
	}
}

// due accounts for the work since the last check, and reports whether the caller should yield.
func (y *Yielder) due(now time.Time) bool {
	step := min(now.Sub(y.lastCheck), maxStep)
	y.lastCheck = now
	y.starved = max(0, y.starved-step/3)
	if y.slice <= 0 {
		return true
	}
	sliceWork.Add(int64(step))
	y.slice -= step
	return false
}

// resume accounts for a yield that lasted from began to ended, and may grant a slice. otherSlices
// is the part of that time that other Yielders spent in their slices.
func (y *Yielder) resume(began, ended time.Time, otherSlices time.Duration) {
	y.lastCheck = ended
	took := min(ended.Sub(began)-otherSlices, maxSlice)
	if took < longYield {
		return
	}
	y.starved = min(y.starved+took, maxStarved)
	if y.starved >= minStarved {
		y.slice = took
	}
}
