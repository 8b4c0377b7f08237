package netquic

import "time"

// Starter is a Handler that can start a request without blocking and respond asynchronously. Such a
// request needs no waiting goroutine, and requests that arrived together are started as a batch.
type Starter interface {
	Handler
	// Starts reports whether Start accepts a request that TryCall has declined. It must not block.
	// If it returns false, the request goes to Call.
	Starts(req []byte) bool
	// Start starts one or more requests that arrived together. It runs on the goroutine that reads
	// their stream and must not block. The slices and requests are valid only during the call.
	//
	// For each request, the handler must call the matching function in responses exactly once, by
	// the request's deadline. It may do so from any goroutine, even before Start returns. The
	// function copies the response and never blocks.
	//
	// Shutdown waits for all these responses, even after it has disconnected the clients. To shut
	// down before the clients' deadlines, the handler must respond early.
	Start(reqs [][]byte, deadlines []time.Time, responses []func(resp []byte))
}

// maxStartBatch is the maximum number of requests in one call of Starter.Start.
const maxStartBatch = 64

// starting collects the arguments of the next call of Starter.Start.
type starting struct {
	reqs       [][]byte
	deadlines  []time.Time
	responders []func(resp []byte)
}

// tryStart adds an admitted request to stream.starting. It returns false if the Starter declines
// the request, or if the connection has no room for another response (see responseGate). The
// request must then go to a worker, which can wait. began is when the request's timeout started.
func (stream *serverStream) tryStart(f frame, began time.Time) bool {
	s := stream.conn.starter
	if s == nil || !s.Starts(f.body) {
		return false
	}

	j := newJob(stream, f)
	if !stream.conn.gate.tryEnter(j) {
		j.recycle()
		return false
	}

	stream.conn.server.wg.Add(1)
	w := &stream.starting
	w.reqs = append(w.reqs, f.body)
	w.deadlines = append(w.deadlines, stream.handOver(j, f, began))
	w.responders = append(w.responders, j.respond)
	if len(w.reqs) >= maxStartBatch {
		stream.flushStarting()
	}
	return true
}

// flushStarting passes the collected requests to Starter.Start.
func (stream *serverStream) flushStarting() {
	w := &stream.starting
	if len(w.reqs) == 0 {
		return
	}
	stream.conn.starter.Start(w.reqs, w.deadlines, w.responders)
	clear(w.reqs)
	clear(w.responders)
	w.reqs = w.reqs[:0]
	w.deadlines = w.deadlines[:0]
	w.responders = w.responders[:0]
}

// respondAsync queues the response to a request that went to Starter.Start. It never blocks: if the
// stream has no send quota left, a worker waits for the quota instead.
func (j *job) respondAsync(resp []byte) {
	stream := j.stream
	j.handled = true
	j.async = true
	head := openResponse(j.resp[:0], j.id, statusOK)
	j.resp = finishResponse(append(head, resp...), 0, j.id, stream.conn.server.o.MaxFrameBytes)
	j.responded()
	if !stream.out.trySend(j.resp) {
		stream.conn.server.workers.start(j)
		return
	}
	j.sent()
}
