package script

import (
	"sync/atomic"
	"time"
)

// class is how much work a script has done so far. A script begins as quick. When it is promoted,
// it waits for a place among the few running scripts of its new class; see machine.tryPromote. Each
// class is admitted separately, so that a script never waits long for those of a higher class.
type class int

const (
	// A quick script runs at once, and may share a lock or an event loop with other commands.
	quick class = iota
	// A medium script is one that Redis runs in milliseconds. It soon ends or becomes slow, so any
	// number of them can queue.
	medium
	// A slow script may run until the time limit. It is refused if too many are waiting.
	slow
)

// The most that a script of a class can use. Beyond that, it is promoted to the next class.
const (
	quickSteps  = 50_000
	quickTime   = 10 * time.Millisecond
	quickBytes  = 512 << 10
	quickText   = 4 << 10 // the longest text that is compiled within the quick budget
	mediumSteps = 4_000_000
	mediumTime  = time.Second
)

const (
	maxRunning = 4  // scripts of each class other than quick
	maxWaiting = 64 // scripts that wait to become slow
	// maxMediumWait is as long as a command waits for the store.
	maxMediumWait = 10 * time.Second
)

// classOf returns the class of a script by its steps and time.
func classOf(used Usage) class {
	switch {
	case used.steps > mediumSteps || used.time > mediumTime:
		return slow
	case used.steps > quickSteps || used.time > quickTime:
		return medium
	}
	return quick
}

// admission limits the medium and the slow scripts that run at the same time.
type admission struct {
	running     [slow + 1]chan struct{} // semaphores, by class
	waiting     atomic.Int32            // scripts that wait to become slow
	maxSlowWait time.Duration
}

func newAdmission(maxSlowWait time.Duration) *admission {
	a := &admission{maxSlowWait: maxSlowWait}
	a.running[medium] = make(chan struct{}, maxRunning)
	a.running[slow] = make(chan struct{}, maxRunning)
	return a
}

// enter waits until a script of a class may run, and reports whether it may.
func (a *admission) enter(c class) bool {
	select {
	case a.running[c] <- struct{}{}:
		return true
	default:
	}

	timeout := maxMediumWait
	if c == slow {
		timeout = a.maxSlowWait
		defer a.waiting.Add(-1)
		if a.waiting.Add(1) > maxWaiting {
			return false
		}
	}

	select {
	case a.running[c] <- struct{}{}:
		return true
	case <-time.After(timeout):
		return false
	}
}

func (a *admission) leave(c class) {
	if c != quick {
		<-a.running[c]
	}
}

func (a *admission) isIdle() bool { return len(a.running[medium])+len(a.running[slow]) == 0 }
