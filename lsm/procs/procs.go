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

// few is set before there are fewer processors than all, jobs counts what was announced and goes
// on. Whoever changes one looks at the other afterwards, so that no job begins with few.
var (
	reduced      atomic.Bool
	jobs         atomic.Int64
	currentProcs atomic.Int32 // processors
	maxProcs     atomic.Int32 // while Follow runs, else 0

	// Held over GOMAXPROCS, which waits until a garbage collection has ended. So Now and All do
	// without. Only who holds it changes few.
	mu sync.Mutex
)

func init() { currentProcs.Store(int32(runtime.GOMAXPROCS(0))) }

// Now is how many processors goroutines run on. It is for use where it is called often: what the
// program or the runtime sets, without Follow, is seen when All is called.
func Now() int { return int(currentProcs.Load()) }

// All is how many processors goroutines run on while there is work for them.
func All() int {
	before := currentProcs.Load()
	if n := maxProcs.Load(); n > 0 {
		return int(n)
	}
	n := runtime.GOMAXPROCS(0)
	currentProcs.CompareAndSwap(before, int32(n)) // unless a Follow has begun meanwhile
	return n
}

// polled is for how long processors were busy with waiting.
var polled atomic.Int64

// Idle reports whether waiting may keep a processor busy: goroutines run on one and could have
// more.
func Idle() bool { return reduced.Load() && currentProcs.Load() == 1 }

// Polled tells Follow of processor time that was spent in waiting: more processors would not help.
func Polled(d time.Duration) { polled.Add(int64(d)) }

// PolledSoFar is the sum of all that Polled was told.
func PolledSoFar() time.Duration { return time.Duration(polled.Load()) }

// Begin announces work that computes for more than a few milliseconds. It returns when that has all
// processors to run on, until as many calls of End. A garbage collection that runs on fewer ends
// before.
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

// End is the end of what Begin has announced.
func End() { jobs.Add(-1) }

// Follow changes GOMAXPROCS to what the process needs, until ctx ends. It leaves it alone, and then
// nothing is polled for either, where GOMAXPROCS is in the environment, which is the user's word,
// and while there is one processor, or a limit below two: polling would use up what a container
// gets. The limit and the number of processors may change meanwhile. A second Follow returns at
// once.
func Follow(ctx context.Context) { follow(ctx, system{measure, cpuLimit, defaultProcessors}) }

// usage is what a process has used since its start.
type usage struct {
	cpu    time.Duration
	blocks int64 // of 512 bytes, read from disks
}

// system is what Follow asks and tells the system.
type system struct {
	measure func() (usage, bool) // false: not on this system
	limit   func() float64       // of processors
	reset   func() int           // sets GOMAXPROCS to what there is
}

// defaultProcessors has the runtime take as many processors as there are, and follow it when a
// container is given more or fewer.
func defaultProcessors() int {
	runtime.SetDefaultGOMAXPROCS()
	return runtime.GOMAXPROCS(0)
}

func follow(ctx context.Context, sys system) {
	if n, err := strconv.Atoi(os.Getenv("GOMAXPROCS")); err == nil && n > 0 {
		return
	}
	used, ok := sys.measure()
	if !ok || !start(sys.reset) {
		return
	}
	defer stop()
	var f controller
	timer := time.NewTimer(0)
	defer timer.Stop()
	at, limitAt, limited := time.Now(), time.Time{}, false
	for {
		f.all, f.current = All(), Now()
		timer.Reset(f.interval())
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		}
		usedNow, ok := sys.measure()
		if !ok {
			return
		}
		over := time.Since(at)
		if at.Add(over).Sub(limitAt) > limitCheckInterval {
			limitAt = at.Add(over)
			limited = sys.limit() < 2
			refresh()
		}
		f.all, f.current = All(), Now() // Begin may have changed them
		n := f.all
		if f.all > 1 && !limited {
			ioBound := isIOBound(usedNow.blocks-used.blocks, over)
			n = f.decide(float64(usedNow.cpu-used.cpu)/float64(over), over,
				ioBound || jobs.Load() > 0)
		}
		at, used = at.Add(over), usedNow
		if n != f.current {
			set(n)
			at = time.Now() // set may have waited
			used, _ = sys.measure()
		}
	}
}

// limitEvery is the time between looks at the limit and, with all processors, at their number.
const limitCheckInterval = time.Second

// reset is that of the Follow that runs.
var reset func() int

// start reports whether no other Follow runs.
func start(resets func() int) bool {
	mu.Lock()
	defer mu.Unlock()
	if maxProcs.Load() != 0 {
		return false
	}
	reset = resets
	maxProcs.Store(int32(reset()))
	currentProcs.Store(maxProcs.Load())
	return true
}

// refresh sees whether the runtime has taken more or fewer processors. With few it does not look.
func refresh() {
	mu.Lock()
	defer mu.Unlock()
	if !reduced.Load() {
		n := int32(runtime.GOMAXPROCS(0))
		maxProcs.Store(n)
		currentProcs.Store(n)
	}
}

func stop() {
	mu.Lock()
	defer mu.Unlock()
	if reduced.Load() {
		setAllLocked()
	}
	maxProcs.Store(0)
}

// set is for the goroutine of Follow.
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
	reduced.Store(false) // not before there are all
}
