package cluster

import (
	"context"
	"fmt"
	"time"

	"kvd/lsm/budget"
	"kvd/replication/internal/core"
	"kvd/replication/internal/linear/attempt"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sender"
	"kvd/replication/node"
	"kvd/replication/wire"
)

// clientCalls passes the requests of clients to the core, and their responses back. The core knows
// a request only by a token, for which the table keeps the caller's callback. The goroutine that
// removes the call from the table responds to it, so each request has exactly one response: from
// the core, by its deadline, or from failPending when the node stops.
type clientCalls struct {
	loop        *eventLoop
	clock       *clock
	node        *node.Node // counts the requests, and reserves the memory of responses
	cacheDelay  *cacheDelay
	invocations *invocations

	table callTable
}

// pendingCall is a client request in flight.
type pendingCall struct {
	kind    wire.Kind
	began   time.Time
	respond func(resp []byte) // must not block
	read    []byte            // key of a sampled read; see stats.KeyWatch
	// moreKeys are those of a Vector besides the first, each of which counts as a read.
	moreKeys int
	// isAttempt means that the request is repeated unless it succeeds, and counts only then.
	isAttempt bool
}

type completedCall struct {
	pendingCall
	resp []byte
}

// call passes a request to the core and waits for the response, which arrives by the deadline.
func (cc *clientCalls) call(ctx context.Context, req []byte) []byte {
	hasWaited := cc.cacheDelay.awaitEviction(ctx, req)
	response := make(chan []byte, 1)
	lease := budget.LeaseOf(ctx)
	deliver := func(resp []byte) {
		response <- cc.node.ReserveResponse(lease, wire.Kind(req[0]), nil, resp, env.SmallBytes)
	}
	handling := core.Ordinary
	if cc.invocations.isHandler(ctx) { // the node has accepted the invocation already
		handling = core.Accepted
	}
	cc.start([][]byte{req}, []time.Time{wire.DeadlineOf(ctx, wire.DefaultTimeout)},
		[]func([]byte){deliver}, handling)
	if hasWaited {
		// Report a lack of replicas as an overload, which the client retries; see cacheDelay.
		return afterDelay(<-response)
	}
	return <-response
}

// start implements Start.
func (cc *clientCalls) start(reqs [][]byte, deadlines []time.Time, callbacks []func(resp []byte),
	handling core.Handling) {
	now := time.Now()
	var reads [][]byte
	if handling != core.NotSettled { // its first attempt has been noted
		reads = cc.node.Counters.Keys.NoteRequests(reqs)
	}
	s := cc.loop.newStepBatch()
	for i, req := range reqs {
		s.calls = append(s.calls, pendingCall{kind: wire.Kind(req[0]), began: now,
			respond: callbacks[i], isAttempt: handling == core.OnlySettled})
		if reads != nil {
			s.calls[i].read = reads[i]
		}
	}

	isOpen := cc.register(s)
	for i, req := range reqs {
		switch left := deadlines[i].Sub(now); {
		case !isOpen:
			callbacks[i](wire.AppendError(nil, wire.ErrDraining))
		case left > 0:
			left -= min(left/20, 20*time.Millisecond) // respond before the client times out
			s.AddRequest(s.tokens[i], req, now.Sub(cc.clock.born)+left, handling)
		default:
			// The deadline has passed already.
			if call, ok := cc.table.take(s.tokens[i]); ok {
				cc.deliver([]completedCall{
					{call, wire.AppendError(nil, context.DeadlineExceeded)}})
			}
		}
	}
	cc.loop.drive(s)
}

// register moves s.calls to the table, and sets s.tokens. It fails if the node has stopped.
func (cc *clientCalls) register(s *stepBatch) (isOpen bool) {
	s.tokens, isOpen = cc.table.add(s.tokens[:0], s.calls)
	clear(s.calls)
	s.calls = s.calls[:0]
	return isOpen
}

// deliver delivers responses and counts them in the statistics.
func (cc *clientCalls) deliver(all []completedCall) {
	if len(all) == 0 {
		return
	}

	now := time.Now()
	for i := range all {
		a := &all[i]
		// A missing key, an unmet condition and a request for another attempt (see sender.Refusal)
		// are normal outcomes, so they do not count as failures.
		s := attempt.StatusOf(a.resp)
		ok := s == wire.StatusOK || s == wire.StatusNotFound || s == wire.StatusCondition ||
			sender.IsRefusal(a.resp)
		if ok || !a.isAttempt {
			cc.node.Counters.Ops[a.kind].RecordEach(1+a.moreKeys, now.Sub(a.began), ok)
		}
		if a.read != nil {
			cc.node.Counters.Keys.Record(a.read, len(a.resp), true, now) // true: it was sampled
		}
		a.respond(a.resp)
		a.resp = nil // the memory budget covers only the caller's copy, so free this one
	}
}

// failPending fails all requests in flight, and all later ones.
func (cc *clientCalls) failPending() {
	for _, p := range cc.table.close() {
		err := wire.ErrDraining
		mayBeApplied := p.kind == wire.KindWrite || p.kind == wire.KindBatch ||
			p.kind == wire.KindChange || p.kind == wire.KindTransact || p.kind == wire.KindInvoke
		if mayBeApplied { // some replicas may have stored it
			err = fmt.Errorf("%w: the node stopped during the write", wire.ErrInDoubt)
		}
		p.respond(wire.AppendWriteError(nil, err)) // the request may be a write
	}
}
