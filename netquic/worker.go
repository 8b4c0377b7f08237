package netquic

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/budget"
)

// maxIdleWorkers limits the idle goroutines that are kept for Handler.Call. Reusing a goroutine
// avoids growing a new stack.
const maxIdleWorkers = 256

// workers is a pool of goroutines for calls that may block. Each running call has its own
// goroutine.
type workers struct {
	jobs chan *job // unbuffered: a send succeeds only when a worker waits
	idle atomic.Int64
	wg   sync.WaitGroup
}

// start runs j on a waiting worker or a new one.
func (w *workers) start(j *job) {
	select {
	case w.jobs <- j:
	default:
		w.wg.Add(1)
		go w.run(j)
	}
}

func (w *workers) run(j *job) {
	defer w.wg.Done()
	for {
		j.serve()
		if w.idle.Add(1) > maxIdleWorkers {
			w.idle.Add(-1)
			return
		}
		next, ok := <-w.jobs
		w.idle.Add(-1)
		if !ok {
			return
		}
		j = next
	}
}

// stop ends the idle workers and waits for all workers. start must not be called afterwards.
func (w *workers) stop() {
	close(w.jobs)
	w.wg.Wait()
}

// job is the state of one request. The server executes a request in one of two ways:
//
//   - Handler.Call may block, so a worker runs it; see serve.
//   - Starter.Start returns at once, and the handler later passes its response to respondAsync
//     (start.go). That must not block, so if the stream cannot take the response yet, it leaves the
//     sending to a worker.
//
// In both cases, responded is called once the response exists, and sent once it is queued on the
// stream. Meanwhile the job holds a reservation in serverConn.memory (memory.go): a fixed
// callBytes, plus its weight, which is the estimated memory of the request and later also the size
// of a large response. Jobs are pooled with their buffers.
type job struct {
	stream  *serverStream
	id      uint64
	kind    byte       // see kindOf
	bytes   int        // size of the request
	weight  int        // bytes reserved in addition to callBytes
	large   largeFrame // the reservation of a request that exceeds the read buffer
	req     []byte     // for Handler.Call
	resp    []byte
	ctx     *callContext
	respond func(resp []byte) // the method value of respondAsync, allocated once

	handled bool // resp is a successful response from the handler
	async   bool // resp came from Starter.Start

	// Used by responseGate.
	reserved int64
	admitted chan struct{} // receives one token on admission; created for each wait
	next     *job          // next job in the jobQueue
}

var jobs = sync.Pool{New: func() any {
	return &job{ctx: new(callContext)}
}}

func newJob(stream *serverStream, f frame) *job {
	j := jobs.Get().(*job)
	if j.respond == nil {
		j.respond = j.respondAsync
	}
	j.stream = stream
	j.id = f.id
	j.kind = kindOf(f.body)
	j.bytes = len(f.body)
	j.handled = false
	j.async = false
	j.weight = stream.weight
	return j
}

// serve calls the handler, unless Starter.Start has already responded, and queues the response.
func (j *job) serve() {
	stream := j.stream
	if !j.async {
		// This waits while the connection's unsent responses take too much memory; see
		// responseGate.
		stream.conn.gate.enter(j)
		j.resp = j.callHandler()
		j.responded()
	}
	stream.out.send(j.resp)
	j.sent()
}

// responded accounts for the response, and releases what the handler needed to produce it.
func (j *job) responded() {
	c := j.stream.conn
	c.gate.recordResponse(j, int64(len(j.resp)))
	// Every call has reserved callBytes, which covers a small response.
	if len(j.resp) > callBytes {
		c.memory.Add(len(j.resp))
		j.weight += len(j.resp)
	}
	j.ctx.lease.Release()
	if j.large.account != nil {
		j.large.release()
		j.req = nil
	}
}

// sent releases the resources of a call whose response has been queued.
func (j *job) sent() {
	c := j.stream.conn
	started := j.async
	c.server.counters.bytesOut.Add(uint64(len(j.resp)))
	c.gate.leave(int64(len(j.resp)))
	c.release(j.bytes, j.weight)
	j.recycle()
	if started {
		c.server.wg.Done() // start.go has added the request, so that the server waits for it
	}
}

// recycle returns the job to the pool.
func (j *job) recycle() {
	retainBytes := j.stream.in.retainBytes
	if cap(j.req) > retainBytes {
		j.req = nil
	}
	if cap(j.resp) > retainBytes {
		j.resp = nil
	}
	j.stream = nil
	if j.ctx.end() {
		j.ctx = new(callContext)
	}
	jobs.Put(j)
}

// callHandler calls Handler.Call, unless the request has expired, and returns the response frame.
func (j *job) callHandler() []byte {
	s := j.stream.conn.server
	head := openResponse(j.resp[:0], j.id, statusOK)
	// A request whose client is gone is not executed. When a connection closes, its streams fail
	// before its context is done, so both are checked.
	if j.ctx.Err() != nil || j.stream.out.isAborted.Load() {
		s.counters.expired.Add(1)
		return appendStatus(head[:0], j.id, statusExpired)
	}

	resp, err := j.stream.conn.handler.Call(j.ctx, j.req, head)
	j.handled = err == nil
	if err == nil {
		return finishResponse(resp, 0, j.id, s.o.MaxFrameBytes)
	}
	// A timed request (see arrival.go) has a deadline here that is slightly earlier than the
	// caller's. This status lets the client report its own timeout instead of the handler's error.
	// It is not part of the basic Protocol.
	if j.stream.conn.isTimed && j.ctx.Err() == context.DeadlineExceeded {
		return appendStatus(head[:0], j.id, statusTimedOut)
	}

	var remote *RemoteError
	if !errors.As(err, &remote) {
		remote = &RemoteError{Message: err.Error()}
	}

	message := remote.Message
	if maxBytes := s.o.MaxFrameBytes - responseBytes - errorBytes; len(message) > maxBytes {
		message = message[:maxBytes]
	}
	return appendError(head[:0], j.id, remote.Code, message)
}

// callContext is the context of one call. It is done when the client's deadline passes or the
// connection closes. It allocates a timer and a channel only if the handler calls Done. Otherwise
// it costs nothing and is reused.
type callContext struct {
	parent   context.Context
	deadline time.Time
	lease    budget.Lease // for the handler's response
	job      *job

	mu     sync.Mutex
	inner  context.Context // made by the first Done
	cancel context.CancelFunc
}

func (c *callContext) Deadline() (time.Time, bool) { return c.deadline, true }

func (c *callContext) Done() <-chan struct{} {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.inner == nil {
		c.inner, c.cancel = context.WithDeadline(c.parent, c.deadline)
	}
	return c.inner.Done()
}

func (c *callContext) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.inner != nil {
		return c.inner.Err()
	}
	if err := c.parent.Err(); err != nil {
		return err
	}
	if !time.Now().Before(c.deadline) {
		return context.DeadlineExceeded
	}
	return nil
}

// Value returns the call's memory lease; see package budget. Other keys are looked up only once
// Done has created the inner context.
func (c *callContext) Value(key any) any {
	if budget.IsLeaseKey(key) {
		return &c.lease
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.inner != nil {
		return c.inner.Value(key)
	}
	return nil
}

// end cancels the context when its call ends. It reports whether Done was called. In that case
// another goroutine may still hold the context, so it must not be reused.
func (c *callContext) end() (used bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.inner == nil {
		return false
	}
	c.cancel()
	return true
}
