package frontend

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/abandon"
	"kvd/lsm/budget"
	"kvd/replication/cluster"
	"kvd/replication/localtxn"
	"kvd/replication/wire"
)

// localCaller is the transport from the client of a clusterStore to the node in the same process.
// It gathers small concurrent requests in a Queue, so that they reach the node as one batch.
//
// An HTTP, Redis or memcached client that has timed out may have written a newer value through
// another node. localCaller therefore refuses each attempt of a write whose client has given up;
// see package abandon.
//
// A response is charged to the lease in the request's context, which holds the caller's share of
// the node's memory budget; see package budget.
type localCaller struct {
	cluster.LocalCaller
	store    *clusterStore
	queue    Queue[Request]
	inFlight atomic.Int32 // the calls that have joined the queue
}

func (l *localCaller) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if c := abandon.ConnOf(ctx); c.IsSuspect() && isWrite(req) && c.IsAbandoned() {
		return wire.AppendError(dst, abandon.ErrAbandoned), nil
	}
	return l.LocalCaller.Call(ctx, req, dst)
}

func isWrite(req []byte) bool {
	op, err := wire.DecodeOp(req)
	return (err == nil && op.Changes()) || wire.Kind(req[0]) == wire.KindMultiWrite
}

// CallBy implements client.TimedCaller. A read or a small write of one key joins the queue, and
// then needs neither a context nor a timer.
func (l *localCaller) CallBy(ctx context.Context, deadline time.Time, req, dst []byte) ([]byte,
	error) {
	if response := l.tryCall(ctx, deadline, req, dst); response != nil {
		return response, nil
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	return l.Call(ctx, req, dst)
}

// tryCall serves a request at once or through the queue, and returns the response. It returns nil
// if the request has had no effect and needs Call, which can wait for memory and for the node.
func (l *localCaller) tryCall(ctx context.Context, deadline time.Time, req, dst []byte) []byte {
	kind := wire.Kind(req[0])
	lease := budget.LeaseOf(ctx)
	if (kind != wire.KindRead && kind != wire.KindWrite) || len(req) > budget.FreeBytes {
		return nil
	}

	// TryCall serves only reads, which are safe to repeat. If there is no memory for the response,
	// it can therefore be dropped.
	if response, ok := l.Cluster.TryCall(req, dst); ok {
		if !lease.TryAdd(len(response) - len(dst)) {
			return nil
		}
		return response
	}

	c := queuedCalls.Get().(*queuedCall)
	defer c.recycle()

	c.encoded = req
	c.Deadline = deadline
	c.Lease = lease
	c.dst = dst
	if kind == wire.KindWrite {
		c.Writer = abandon.ConnOf(ctx)
	}

	c.ended.Add(1)
	isAlone := l.inFlight.Add(1) == 1
	defer l.inFlight.Add(-1)

	// The call that finds the queue empty submits it. Gather first yields the processor, so that
	// other calls can join.
	switch isFirst := l.queue.Add(&c.Request); {
	case isFirst && isAlone: // no other call is in flight, so a yield would only add delay
		l.queue.Submit(l.store.Start)
	case isFirst:
		l.queue.Gather(l.store.Start)
	}
	c.ended.Wait()
	return c.response
}

// queuedCall is a Request that is already encoded, and whose response is returned undecoded.
// Exactly one of two callbacks ends it: keep if the node responds, or Done if the store declines
// it.
type queuedCall struct {
	Request
	dst, response []byte // response is nil if the store has declined the request
	ended         sync.WaitGroup
}

var queuedCalls = sync.Pool{New: func() any {
	c := new(queuedCall)
	c.onResponse = c.keep
	c.Done = func(localtxn.Held, error) { c.ended.Done() }
	return c
}}

// keep copies the response, and charges it to the lease. Only a small response to a read is dropped
// for lack of memory. A write may have been applied, so its response must be delivered, and the
// node has already reserved the memory of a large response.
func (c *queuedCall) keep(response []byte) {
	defer c.ended.Done()
	if wire.Kind(c.encoded[0]) == wire.KindWrite || len(response) > budget.FreeBytes {
		c.Lease.Add(len(response))
	} else if !c.Lease.TryAdd(len(response)) {
		return
	}
	c.response = append(c.dst, response...)
}

func (c *queuedCall) recycle() {
	c.encoded = nil
	c.Lease = nil
	c.Writer = nil
	c.dst = nil
	c.response = nil
	queuedCalls.Put(c)
}
