package env

import (
	"time"

	"kvd/lsm/roundtrip"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// MinForwardTimeout is the least time for which a node waits for the response to a forwarded write.
// It is counted from the latest time at which the write can arrive; see Transit.
const MinForwardTimeout = time.Second

// forwardOp is a request that this node has forwarded: a write to an owner, or a membership change
// to the rebalance coordinator.
// It relays the response, or reports a failure if the response is lost. forwardwrite.go adds the
// failover of writes, and forwardtiming.go keeps a delayed write from being executed.
type forwardOp struct {
	id       uint64
	from     Origin
	to       ring.NodeID
	raw      []byte          // a membership change
	write    *forwardedWrite // or a write
	transit  Transit         // of the latest transmission
	deadline time.Duration
	doubt    error // error to report if the response is lost; nil if a retry is safe
}

// ForwardTo forwards a request to a node. doubt is the error to report if the response is lost, or
// nil if a retry is safe.
func (e *Env) ForwardTo(to ring.NodeID, from Origin, raw []byte, deadline time.Duration,
	doubt error) {
	f := &forwardOp{from: from, to: to, raw: raw, deadline: deadline, doubt: doubt}
	f.send(e)
}

// send transmits the request under a new ID, so that a response to an earlier transmission is
// ignored.
func (f *forwardOp) send(e *Env) {
	f.id = e.NewID()
	e.Begin(f.id, f)
	raw := f.raw
	if f.write != nil {
		raw = f.write.encode(e, f.to)
	}
	// The last argument, isWrite, is set for a request that must not be executed late.
	f.transit = e.SendForward(f.to, f.id, raw, max(f.deadline-e.Now.Since, 0), f.doubt != nil)
	f.wakeLater(e)
}

// wakeLater schedules the next check for a lost response. A write that can be repeated at another
// owner is checked more often, so that it fails over as soon as its owner is silent. Its first
// check comes no sooner than half of SilenceLimit(0), the shortest silence that counts as a
// failure.
func (f *forwardOp) wakeLater(e *Env) {
	next := e.Now.Since + CheckInterval
	if f.write != nil {
		next = max(e.Now.Since+roundtrip.CheckInterval,
			f.transit.Sent+roundtrip.SilenceLimit(0)/2)
	}
	e.WakeAt(f.id, min(f.deadline, next))
}

// Wake fails the request at its deadline, or when the response is lost. The other node may have
// executed it.
func (f *forwardOp) Wake(e *Env) {
	if f.write != nil && e.Now.Since < f.deadline && f.repeatElsewhere(e) {
		return
	}

	// A write must not be given up while it may still begin; see forwardtiming.go.
	isLost := e.IsResponseLost(f.to, f.transit.Sent) &&
		(f.doubt == nil || f.transit.IsOver(e.Now.Since-MinForwardTimeout))
	if e.Now.Since < f.deadline && !isLost {
		f.wakeLater(e)
		return
	}

	e.End(f.id)
	// The negative time tells RequestDone that the request was abandoned.
	e.RequestDone(f.to, -1)
	if f.doubt == nil {
		e.Counts.Unavailable++
		e.Reject(f.from, &wire.UnavailableError{Need: 1})
		return
	}
	f.reportDoubt(e)
}

// reportDoubt responds that the outcome is unknown.
func (f *forwardOp) reportDoubt(e *Env) {
	e.Counts.InDoubt++
	e.Respond(f.from, wire.AppendOpWriteError(nil, f.doubt))
}

// ForwardResponse passes a MsgForwarded to the operation that has forwarded the request.
func (e *Env) ForwardResponse(from ring.NodeID, m *Message) {
	if m.Timing.IsPresent {
		e.Link(from).clock.observe(m.Timing, e.Now.Since)
	}
	// The peer reports a request that arrived too late as unavailable. If the peer was neither
	// paused nor cut off, the request has only waited in queues, so the true cause is overload.
	// Busy nodes delay pings too, so a brief silence does not count as an outage.
	if m.Timing.IsLate && e.Now.Since >= e.Link(from).outageEnd.get() {
		m.Body = wire.AppendOpWriteError(nil, wire.ErrOverloaded)
	}
	if op, ok := e.Ops[m.ID].(Forwarder); ok {
		op.Forwarded(e, from, m)
	}
}

// Forwarder is an Operation that has sent a MsgForward.
type Forwarder interface {
	// Forwarded handles the response.
	Forwarded(e *Env, from ring.NodeID, m *Message)
}

// Forwarded relays the response to the client.
func (f *forwardOp) Forwarded(e *Env, _ ring.NodeID, m *Message) {
	e.End(f.id)
	e.RequestDone(f.to, e.Now.Since-f.transit.Sent)
	if m.Timing.IsLate && f.transit.MayRepeat(m.Timing, e.Now.Since) && e.Now.Since < f.deadline {
		// The peer has refused the request as late, without executing it.
		f.send(e)
		return
	}
	if f.write != nil {
		f.writeResponded(e, m)
		return
	}
	e.Respond(f.from, append([]byte(nil), m.Body...))
}
