package frontend

import (
	"bytes"
	"sync"
	"time"

	"kvd/cmd/kvd/internal/abandon"
	"kvd/lsm/budget"
	"kvd/replication/client"
	"kvd/replication/localtxn"
	"kvd/replication/wire"
)

// Request is one attempt to read or write a key; see Store.Start. It belongs to the store until
// Done is called, and may then be used again. It must not be copied.
type Request struct {
	Op       wire.Op
	Deadline time.Time
	Lease    *budget.Lease // is charged for the memory of a value that is read
	Writer   *abandon.Conn // the connection that has sent a write; nil for a read
	IsLarge  bool          // the value of a read is probably large, so a cluster declines it
	// Done receives the value and the version of a read, or the version of a write. It is called
	// once, by the deadline, on any goroutine, and must not block.
	Done func(h localtxn.Held, err error)

	onResponse func(resp []byte) // by default the method receive, which is allocated only once
	encoded    []byte            // if not nil, it replaces Op; see queuedCall
}

// startArgs are the reusable arguments of cluster.Cluster.Start.
type startArgs struct {
	encoded   []byte // backing memory for reqs
	reqs      [][]byte
	deadlines []time.Time
	callbacks []func(resp []byte)
}

var startArgsPool = sync.Pool{New: func() any { return new(startArgs) }}

// Start implements Store. It passes the requests to this cluster member without blocking. It
// declines a request with client.ErrOverloaded, which tells the caller to use Get or Put instead.
func (c *clusterStore) Start(requests []*Request) {
	a := startArgsPool.Get().(*startArgs)
	for _, r := range requests {
		// The client of a write may have timed out and disconnected, and the write must then be
		// refused; see package abandon. Only Put can wait to find out. A large read must wait for
		// its turn.
		if r.Writer.IsSuspect() || r.IsLarge {
			r.Done(localtxn.Held{}, client.ErrOverloaded)
			continue
		}

		at := len(a.encoded)
		if r.encoded == nil {
			a.encoded = r.Op.AppendTo(a.encoded)
		} else { // copy it, because a node that stops may respond before it has read the request
			a.encoded = append(a.encoded, r.encoded...)
		}

		req := a.encoded[at:]
		// Decline a request for which the node might block, and a write with an expiry (Op.Ends)
		// until one such write has gone through Put; see clusterStore.knowsExpiry.
		if !c.cluster.Starts(req) || (r.Op.Ends() && !c.knowsExpiry.Load()) {
			r.Done(localtxn.Held{}, client.ErrOverloaded)
			continue
		}

		if r.onResponse == nil {
			r.onResponse = r.receive
		}

		a.reqs = append(a.reqs, req)
		a.deadlines = append(a.deadlines, r.Deadline)
		a.callbacks = append(a.callbacks, r.onResponse)
	}

	if len(a.reqs) > 0 {
		c.cluster.Start(a.reqs, a.deadlines, a.callbacks)
	}

	// Reuse the buffers unless they have grown large.
	if cap(a.encoded) <= MaxBatchBytes {
		clear(a.reqs)
		clear(a.callbacks)
		*a = startArgs{a.encoded[:0], a.reqs[:0], a.deadlines[:0], a.callbacks[:0]}
		startArgsPool.Put(a)
	}
}

// receive completes the request. resp is valid only during the call, so it copies the value, and
// charges the copy to r.Lease. The node has already reserved the memory of a response above
// budget.FreeBytes, so only a smaller one can fail for lack of memory.
func (r *Request) receive(resp []byte) {
	h, err := decodeResponse(resp, r.Op.Kind)
	if len(resp) > budget.FreeBytes {
		r.Lease.Add(len(h.Value)) // takes over the node's reservation for a large response
	} else if len(h.Value) > 0 && !r.Lease.TryAdd(len(h.Value)) {
		r.Done(localtxn.Held{}, budget.ErrExhausted)
		return
	}
	h.Value = bytes.Clone(h.Value)
	r.Done(h, err)
}

// decodeResponse is like wire.DecodeOpResponse, but does not allocate. Of several siblings it
// returns the first, which is the most recently written.
func decodeResponse(resp []byte, kind wire.Kind) (h localtxn.Held, err error) {
	body, err := wire.DecodeResponse(resp)
	if err != nil {
		return h, err
	}

	d := wire.Decode(body)
	var values uint64
	if kind == wire.KindRead {
		values = d.Uvarint()
	}

	for i := uint64(0); i < values && d.Reason == ""; i++ {
		if value := d.Field(); i == 0 {
			h.Value = value
		}
	}

	version, _ := wire.VersionOf(d.Field())
	switch {
	case d.Reason != "":
		return localtxn.Held{}, &wire.MessageError{Kind: kind, Reason: d.Reason}
	case kind == wire.KindWrite:
		h.Version = version
	case values > 0:
		// Only a linearizable bucket has versions, but version 0 would mean that there is no value.
		h.Version = max(version, 1)
	}
	return h, nil
}
