package procs

import (
	"context"
	"os"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

// reduced is set before GOMAXPROCS is lowered, and jobs counts the work between Begin and End.
// Begin increments jobs and then reads reduced, while set stores reduced and then reads jobs. At
// least one sees the other's write, so no job starts with a reduced number of processors.
var (
	reduced      atomic.Bool
	jobs         atomic.Int64
	currentProcs atomic.Int32 // last known GOMAXPROCS
	maxProcs     atomic.Int32 // processors available while Follow runs; otherwise 0

	// mu serializes changes of GOMAXPROCS and of reduced. Changing GOMAXPROCS waits for a running
	// garbage collection, so Now and All do not take mu.
	mu sync.Mutex
)

func init() { currentProcs.Store(int32(runtime.GOMAXPROCS(0))) }

// Now returns the current number of processors, and is cheap enough for hot paths. Without
// [Follow], it reflects a change of GOMAXPROCS only after the next call of [All].
func Now() int { return int(currentProcs.Load()) }

// All returns the number of processors that the process uses under full load.
func All() int {
	before := currentProcs.Load()
	if n := maxProcs.Load(); n > 0 {
		return int(n)
	}
	n := runtime.GOMAXPROCS(0)
	currentProcs.CompareAndSwap(before, int32(n)) // fails if Follow has changed it meanwhile
	return n
}

// polled is the total CPU time spent busy-waiting, in nanoseconds.
var polled atomic.Int64

// Idle reports whether a caller may busy-wait, which is the case when [Follow] has reduced the
// process to one processor and more are available.
func Idle() bool { return reduced.Load() && currentProcs.Load() == 1 }

// Polled reports CPU time that was spent busy-waiting. [Follow] does not count it as load, because
// more processors would not help.
func Polled(d time.Duration) { polled.Add(int64(d)) }

// PolledSoFar returns the sum of all durations passed to [Polled].
func PolledSoFar() time.Duration { return time.Duration(polled.Load()) }

// Begin announces work that computes for more than a few milliseconds. It restores all processors
// before it returns, which may wait for a running garbage collection. They remain available until
// every Begin has been matched by an [End].
func Begin() {
	jobs.Add(1)
	if reduced.Load() {
		mu.Lock()
		defer mu.Unlock()
		if reduced.Load() {
			setAllLocked()
		}
	}
}

// End marks the end of the work that [Begin] announced.
func End() { jobs.Add(-1) }

// Follow adjusts GOMAXPROCS to the load of the process until ctx is done. It returns immediately if
// another Follow is running, or if the user has set GOMAXPROCS in the environment.
//
// Follow does not reduce the number of processors, and [Idle] therefore stays false, while only one
// processor is available or the CPU quota is below two. Polling would exhaust such a quota. The
// quota and the number of processors may change while Follow runs.
func Follow(ctx context.Context) { follow(ctx, system{measure, cpuLimit, defaultProcessors}) }

// usage is the cumulative resource usage of the process.
type usage struct {
	cpu    time.Duration
	blocks int64 // 512-byte blocks read from disk
}

// system is the interface of Follow to the operating system and the runtime. Tests replace it.
type system struct {
	measure func() (usage, bool) // false if unsupported on this platform
	limit   func() float64       // CPU quota, in processors
	reset   func() int           // restores the default GOMAXPROCS and returns it
}

// defaultProcessors restores the runtime's default GOMAXPROCS and returns it. The runtime then also
// tracks changes of the container's CPU allocation.
func defaultProcessors() int {
	runtime.SetDefaultGOMAXPROCS()
	return runtime.GOMAXPROCS(0)
}

// follow samples the resource usage of the process in a loop, and applies what a controller
// decides from each sample.
func follow(ctx context.Context, sys system) {
	if n, err := strconv.Atoi(os.Getenv("GOMAXPROCS")); err == nil && n > 0 {
		return
	}

	used, ok := sys.measure()
	if !ok || !start(sys.reset) {
		return
	}
	defer stop()

	var control controller
	timer := time.NewTimer(0)
	defer timer.Stop()

	sampledAt := time.Now()
	limitCheckedAt := time.Time{}
	hasLowQuota := false
	for {
		control.all = All()
		control.current = Now()
		timer.Reset(control.interval())
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		}

		usedNow, ok := sys.measure()
		if !ok {
			return
		}
		elapsed := time.Since(sampledAt)
		sampledAt = sampledAt.Add(elapsed)

		if sampledAt.Sub(limitCheckedAt) > limitCheckInterval {
			limitCheckedAt = sampledAt
			hasLowQuota = sys.limit() < 2
			refresh()
		}

		// Begin may have changed the counts during the wait.
		control.all = All()
		control.current = Now()
		n := control.all
		if control.all > 1 && !hasLowQuota {
			busyProcessors := float64(usedNow.cpu-used.cpu) / float64(elapsed)
			needsAll := isIOBound(usedNow.blocks-used.blocks, elapsed) || jobs.Load() > 0
			n = control.decide(busyProcessors, elapsed, needsAll)
		}

		used = usedNow
		if n != control.current {
			set(n)
			sampledAt = time.Now() // set may have waited for a garbage collection
			used, _ = sys.measure()
		}
	}
}

// limitCheckInterval is how often Follow rereads the CPU quota and calls refresh.
const limitCheckInterval = time.Second

// reset is the system.reset of the running Follow. It is guarded by mu.
var reset func() int

// start registers a call of Follow. It returns false if another is already running.
func start(resetFunc func() int) bool {
	mu.Lock()
	defer mu.Unlock()
	if maxProcs.Load() != 0 {
		return false
	}
	reset = resetFunc
	maxProcs.Store(int32(reset()))
	currentProcs.Store(maxProcs.Load())
	return true
}

// refresh picks up changes that the runtime has made to GOMAXPROCS. It does nothing while the count
// is reduced, because the runtime does not update an explicit setting.
func refresh() {
	mu.Lock()
	defer mu.Unlock()
	if !reduced.Load() {
		n := int32(runtime.GOMAXPROCS(0))
		maxProcs.Store(n)
		currentProcs.Store(n)
	}
}

// stop ends the registration of Follow, and restores all processors.
func stop() {
	mu.Lock()
	defer mu.Unlock()
	if reduced.Load() {
		setAllLocked()
	}
	maxProcs.Store(0)
}

// set lowers GOMAXPROCS to n. It restores all processors instead if n is not a reduction or a job
// is running. Only Follow's goroutine calls it.
func set(n int) {
	mu.Lock()
	defer mu.Unlock()
	if n < int(maxProcs.Load()) {
		reduced.Store(true)
		if jobs.Load() == 0 {
			runtime.GOMAXPROCS(n)
			currentProcs.Store(int32(n))
			return
		}
	}
	setAllLocked()
}

func setAllLocked() {
	n := int32(reset())
	currentProcs.Store(n)
	maxProcs.Store(n)
	reduced.Store(false) // last, because Begin skips mu once this is false
}
