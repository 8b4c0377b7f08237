package netquic

import (
	"sync"
	"sync/atomic"
)

const (
	responseShare = 4  // responses may use 1/responseShare of MaxInFlightBytes
	initialShare  = 16 // the initial size estimate is 1/initialShare of that limit
	meanWeight    = 8  // each response has the weight 1/meanWeight in the moving average
)

// responseGate bounds the memory for one connection's responses from Handler.Call and Starter.Start
// that are being produced or have not been queued for sending. While they exceed the limit, further
// calls wait before they start, and hold only their requests.
//
// The size of a response is not known in advance, so a call reserves the recent mean for its kind
// of request. Thousands of calls with small responses can then run concurrently, but only 16 that
// each return a scan page of 1 MiB. The kind is the first byte of the request. This is a heuristic,
// and a wrong guess only worsens the estimate. A single mean for all kinds would admit hundreds of
// scan pages at once after a run of small responses.
//
// One call may always run. Waiting calls are admitted in FIFO order, those with small responses
// first. All methods are safe for concurrent use, and allocate only when a call has to wait.
type responseGate struct {
	limit int64 // immutable after init

	means [256]atomic.Int64 // moving average of the response size, by kind of request
	held  atomic.Int64      // bytes of reservations and responses; written under mu

	mu           sync.Mutex
	small, large jobQueue // waiting calls, by expected response size; small is up to smallBytes
	ended        bool     // the connection has closed, so calls no longer wait
}

// jobQueue is a FIFO queue of jobs, linked by job.next. A job is the state of one call (worker.go).
type jobQueue struct{ first, last *job }

func (q *jobQueue) push(j *job) {
	if q.first == nil {
		q.first = j
	} else {
		q.last.next = j
	}
	q.last = j
}

func (q *jobQueue) pop() *job {
	j := q.first
	q.first = j.next
	j.next = nil
	return j
}

func (g *responseGate) init(limit int64) {
	g.limit = limit
	for i := range g.means {
		g.means[i].Store(limit / initialShare)
	}
}

// kindOf returns the kind of a request.
func kindOf(req []byte) byte {
	if len(req) == 0 {
		return 0
	}
	return req[0]
}

// tryEnter admits j without waiting, if no other call waits and its expected response fits.
func (g *responseGate) tryEnter(j *job) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.small.first == nil && g.large.first == nil && g.reserveLocked(j)
}

// enter waits until the call may start.
func (g *responseGate) enter(j *job) {
	g.mu.Lock()
	q := &g.large
	if g.means[j.kind].Load() <= smallBytes {
		q = &g.small
	}
	if q.first == nil && g.reserveLocked(j) {
		g.mu.Unlock()
		return
	}
	j.admitted = make(chan struct{}, 1)
	q.push(j)
	g.mu.Unlock()
	<-j.admitted
}

// reserveLocked reserves the expected size of j's response. It returns false if that does not fit.
func (g *responseGate) reserveLocked(j *job) bool {
	n := g.means[j.kind].Load()
	held := g.held.Load()
	if held > 0 && held+n > g.limit && !g.ended {
		return false
	}
	j.reserved = n
	g.held.Store(held + n)
	return true
}

// recordResponse replaces the reservation of j by the actual size of its response. Errors and
// expired requests do not update the mean, because they say nothing about the usual size: a run of
// 40 would lower it enough to admit thousands of pages at once.
func (g *responseGate) recordResponse(j *job, bytes int64) {
	if j.handled { // the handler has returned a successful response
		mean := &g.means[j.kind]
		last := mean.Load()
		mean.Store(last + (bytes-last)/meanWeight) // losing a concurrent update is harmless
	}
	g.add(bytes - j.reserved)
}

// leave releases the bytes of a response that was queued on its stream or discarded.
func (g *responseGate) leave(bytes int64) { g.add(-bytes) }

func (g *responseGate) add(bytes int64) {
	g.mu.Lock()
	g.held.Add(bytes)
	g.admitLocked()
	g.mu.Unlock()
}

// admitLocked admits waiting calls in FIFO order for as long as their responses fit.
func (g *responseGate) admitLocked() {
	for _, q := range [...]*jobQueue{&g.small, &g.large} {
		for q.first != nil && g.reserveLocked(q.first) {
			q.pop().admitted <- struct{}{}
		}
	}
}

// end admits all waiting and future calls. It is called when the connection has closed, which the
// calls detect through their contexts.
func (g *responseGate) end() {
	g.mu.Lock()
	g.ended = true
	g.admitLocked()
	g.mu.Unlock()
}
