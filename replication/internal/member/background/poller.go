package background

import (
	"runtime"
	"time"
)

// poller parks a goroutine until the Go runtime has polled the network.
//
// runtime.Gosched does not achieve that: the runtime prefers any runnable goroutine to a poll, so a
// goroutine that only yields keeps requests in their sockets for up to 10 ms if no other processor
// is free. A sleep does, but takes a millisecond or more. A goroutine that waits for a readable
// pipe resumes with the next poll, which happens as soon as a processor has nothing else to run.
type poller struct {
	// turn admits one goroutine at a time, in order of arrival, so that there is a poll between any
	// two slices. It guards the other fields.
	turn     chan struct{}
	pipe     *pipe // opened on first use
	isClosed bool
}

func newPoller() poller { return poller{turn: make(chan struct{}, 1)} }

// await returns after the next poll, and reports how long it waited for that poll. Without a pipe
// it only yields the processor.
func (p *poller) await() time.Duration {
	p.turn <- struct{}{}
	defer func() { <-p.turn }()
	if p.pipe == nil && !p.isClosed {
		p.pipe = openPipe()
	}
	began := time.Now()
	if p.pipe == nil || !p.pipe.roundTrip() {
		runtime.Gosched()
	}
	return time.Since(began)
}

// close releases the pipe. Without a call, the garbage collector does so.
func (p *poller) close() {
	p.turn <- struct{}{}
	defer func() { <-p.turn }()
	if p.pipe != nil {
		p.pipe.close()
	}
	p.pipe = nil
	p.isClosed = true
}
