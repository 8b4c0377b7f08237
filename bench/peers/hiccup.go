package main

import (
	"runtime"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// hiccups measures scheduling pauses of the machine, as jHiccup does. On each processor, a thread
// of the otherwise idle parent process repeatedly sleeps for a millisecond. If it oversleeps,
// because the virtual CPU was descheduled or the kernel was busy, anything else on that processor
// was also paused, and the delay is not the engine's fault.
type hiccups struct {
	// Owned by the goroutine that reads the child's records.
	done chan struct{} // nil while not monitoring
	all  sync.WaitGroup
	slow []span // slow writes reported by the child

	mu     sync.Mutex
	pauses []span // pauses on all processors since start
}

// span is an interval, in seconds since the Unix epoch.
type span struct{ from, to float64 }

func (s span) seconds() float64 { return s.to - s.from }

const (
	nap   = time.Millisecond     // the length of each sleep
	pause = 5 * time.Millisecond // shorter delays are ignored
)

// start begins recording pauses that are longer than least.
func (h *hiccups) start(minimum time.Duration) {
	h.stop()
	done := make(chan struct{})
	h.done = done
	h.slow = nil
	h.pauses = nil
	for cpu := range runtime.NumCPU() {
		h.all.Go(func() { h.run(cpu, minimum, done) })
	}
}

// stop ends the monitoring, if it is running.
func (h *hiccups) stop() {
	if h.done != nil {
		close(h.done)
		h.all.Wait()
		h.done = nil
	}
}

func (h *hiccups) run(cpu int, minimum time.Duration, done chan struct{}) {
	runtime.LockOSThread() // never unlocked, so the pinned thread exits with the goroutine
	var only unix.CPUSet
	only.Set(cpu)
	_ = unix.SchedSetaffinity(0, &only) // on failure, the thread runs unpinned

	sleep := unix.NsecToTimespec(int64(nap))
	for {
		select {
		case <-done:
			return
		default:
		}
		began := time.Now()
		_ = unix.Nanosleep(&sleep, nil)
		if late := time.Since(began) - nap; late > minimum {
			from := seconds(began.Add(nap))
			h.mu.Lock()
			h.pauses = append(h.pauses, span{from, from + late.Seconds()})
			h.mu.Unlock()
		}
	}
}

func seconds(t time.Time) float64 { return float64(t.UnixNano()) / 1e9 }

// Names of the records with which a child starts and stops the monitoring, and reports slow writes.
const (
	watchBegins = "watch begins"
	watchEnds   = "watch ends"
	watchSlow   = "slow write"
)

// watch makes the parent process monitor hiccups until the returned function is called.
func (s *session) watch() (end func()) {
	s.emit(record{Name: watchBegins})
	return func() { s.emit(record{Name: watchEnds}) }
}

// hear handles a record from the child, and reports whether it was one of the watch records.
func (h *hiccups) hear(r record, cells map[string]float64) (ok bool) {
	switch r.Name {
	case watchBegins:
		h.start(pause)
	case watchSlow:
		h.slow = append(h.slow, span{r.Value, r.Value + r.Took})
	case watchEnds:
		h.stop()
		cells[factPause] = 1e3 * longest(h.pauses)
		cells[factBlamed] = float64(blamed(h.slow, h.pauses, slowWrite.Seconds()))
	default:
		return false
	}
	return true
}

func longest(spans []span) (maxSeconds float64) {
	for _, s := range spans {
		maxSeconds = max(maxSeconds, s.seconds())
	}
	return maxSeconds
}

// blamed counts the writes that are still slow after subtracting the pauses that overlap them.
func blamed(writes, pauses []span, slow float64) (n int) {
	slices.SortFunc(pauses, func(a, b span) int { return int(1e6 * (a.from - b.from)) })
	for _, w := range writes {
		left := w.seconds()
		seen := w.from // pauses before seen are already subtracted
		for _, p := range pauses {
			if over := min(p.to, w.to) - max(p.from, seen); over > 0 {
				left -= over
				seen = min(p.to, w.to)
			}
		}
		if left > slow {
			n++
		}
	}
	return n
}
