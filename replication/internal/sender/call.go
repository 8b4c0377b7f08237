package sender

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"kvd/lsm/kv"
	"kvd/replication/internal/linear/attempt"
	"kvd/replication/wire"
)

// Limits are the parameters of a Call.
type Limits struct {
	Began, Deadline time.Duration
	// Unavailable limits how long a request is retried while too few replicas are reachable. If it
	// is set, the request also fails as soon as every node has refused it for a full disk.
	Unavailable time.Duration
	// Failures is the number of attempts that have failed before the Call was created.
	Failures int
	// IsLocal is set if every address leads to the same node, in the sender's process.
	IsLocal bool
	// IsRelay is set if the sender forwards a write for a client. It tries each owner once, and
	// leaves further rounds to that client.
	IsRelay bool
}

// Step says where a request goes next.
type Step uint8

const (
	NewRoute Step = iota // to the first node of a new route; the first step of every call
	NextNode             // to the next node of the route; call RouteEnded if there is none
	SameNode
	Finish
)

// Action is what the sender must do after an event.
type Action struct {
	Step Step
	At   time.Duration // the request must not be sent or finished earlier

	IsRingStale bool              // the sender should fetch the ring
	Leader      *wire.HolderError // if not nil, the route should begin with this node

	// The result of a call that is finished. Response is that of the node as if the request had
	// been sent plainly, or nil if the result does not come from the last attempt.
	Response, Body []byte
	Err            error
}

// Call is the state of one request. Prepare gets that request as op; the other methods also accept
// a multi-key request that contains it.
type Call struct {
	limits Limits
	random rand.PCG

	// The last attempt.
	to       Target
	method   method
	sent     time.Duration
	hasEpoch bool

	write   Write           // for the method bounded
	attempt attempt.Attempt // for the method tracked
	doubt   error           // why an attempt has had no response
	last    error           // the most informative error so far

	failures    int  // failed attempts, in all rounds
	round       int  // rounds that have ended
	rejections  int  // error responses in this round
	refusals    int  // of ceilings or tickets, by this node
	omitsEpoch  bool // until this round ends
	isPlain     bool // a node has rejected a ceiling or a ticket, so the write has neither
	hasLeftNode bool // see mayLeaveNode
}

// New returns a call that draws the IDs of its attempts and its pauses from seed.
func New(l Limits, seed uint64) Call {
	c := Call{limits: l, failures: l.Failures}
	c.random.Seed(seed, seed)
	return c
}

// IsInDoubt reports whether an earlier attempt may have been applied.
func (c *Call) IsInDoubt() bool { return c.attempt.IsInquiry || c.write.IsInDoubt() }

// HasFailed reports whether an attempt has failed.
func (c *Call) HasFailed() bool { return c.failures > 0 }

const (
	// ReadTimeout limits the first attempt of a read.
	ReadTimeout = 400 * time.Millisecond
	// MaxRefusals limits the refusals of ceilings or tickets that a sender accepts from one node.
	MaxRefusals = 4
	// maxRejections limits the error responses in one round. After that many, the remaining nodes
	// are unlikely to succeed.
	maxRejections = 8
	// MaxBackOff exceeds every result of BackOff.
	MaxBackOff = 800 * time.Millisecond
)

// Timeout returns how long the attempt may take before the request goes to the next node, or 0 if
// it has until the deadline. A standalone node has no alternative, and a repeated read would queue
// behind the abandoned response, which the node still transmits.
func (c *Call) Timeout(op *wire.Op) time.Duration {
	if op.Changes() || op.Patient || c.to.IsStandalone {
		return 0
	}
	return c.readTimeout()
}

// readTimeout doubles with each failure. A local client repeats a read at the same node. That helps
// only if a message between nodes was dropped, and otherwise queues another copy of the value
// behind the one in transit.
func (c *Call) readTimeout() time.Duration {
	doublings := c.failures
	if c.limits.IsLocal {
		doublings += 2
	}
	return ReadTimeout << min(doublings, 5)
}

// Failed handles an attempt that has had no response of its own, because the transport or the
// multi-key request around it has failed. err matches wire.ErrInDoubt if it may have been applied.
func (c *Call) Failed(op *wire.Op, err error, now time.Duration) Action {
	if c.method != plain && errors.Is(err, wire.ErrInDoubt) {
		c.abandon()
		c.doubt = err
		err = &ConnError{c.to.Addr, &lostResponse{err}}
	}
	return c.fail(op, nil, err, now)
}

// fail decides about an attempt that has ended with err. response is nil unless err comes from it.
func (c *Call) fail(op *wire.Op, response []byte, err error, now time.Duration) Action {
	isBroken := has[*ConnError](err)
	isStale := has[*wire.EpochError](err)
	switch {
	case c.limits.IsRelay && !isBroken:
		// After a long wait, the client may have given up and written newer values.
		if !isFaultOfNode(err) || now-c.sent >= MaxLateness {
			return c.finish(response, err)
		}
	case isStale && c.hasEpoch && op.Kind != wire.KindMembers: // there it is a condition
		// Without an epoch, the node passes the request on to the current owners, so no request has
		// to wait for the new ring.
		c.omitsEpoch = true
		return Action{Step: SameNode, IsRingStale: true}
	case isCutShort(c.last, err, c.limits.Deadline-now):
		return c.Abort(nil)
	case c.isOutage(op, err, now) || !CanRetry(op, err):
		return c.finish(response, err)
	case c.to.IsStandalone && (isDiskError(err) || IsUnsupported(err)):
		// Only another node could help, and there is none.
		return c.finish(response, err)
	}

	c.failures++
	c.refusals = 0
	if !isBroken {
		c.rejections++
	}

	c.last = mostInformative(c.last, err)
	if errors.Is(err, context.Canceled) && isBroken {
		c.last = err // the caller must be able to recognize its own cancellation
	}

	next := Action{Step: NextNode, At: now + c.write.Pause(now)}
	switch leader, isRedirected := errors.AsType[*wire.HolderError](err); {
	case next.At >= c.limits.Deadline:
		return c.Abort(nil)
	case isStale || c.rejections >= maxRejections:
		next = c.RouteEnded(op, now)
		next.IsRingStale = isStale
	case isRedirected:
		next.Step = NewRoute
		next.Leader = leader
	}
	return next
}

// isCutShort reports whether the retry of an overloaded request has failed only because it had too
// little time left. The node reports that as unavailable replicas, which would hide the real cause.
func isCutShort(last, err error, left time.Duration) bool {
	const margin = 100 * time.Millisecond // a partition leader gives up a little early
	return has[*wire.UnavailableError](err) && left < margin && errors.Is(last, wire.ErrOverloaded)
}

// isOutage reports whether a request has been refused for lack of replicas for Limits.Unavailable.
// A node gives the same error to a read that has used up the time of its attempt. That read may be
// merely slow, so it is retried with more time.
func (c *Call) isOutage(op *wire.Op, err error, now time.Duration) bool {
	l := &c.limits
	if l.Unavailable == 0 || now-l.Began < l.Unavailable || !has[*wire.UnavailableError](err) {
		return false
	}
	return op.Changes() || op.Patient || now-c.sent < c.readTimeout()*3/4
}

// RouteEnded handles the end of a round, in which every node has failed.
func (c *Call) RouteEnded(op *wire.Op, now time.Duration) Action {
	pause := max(BackOff(c.round, c.random.Uint64()), c.write.Pause(now))
	next := Action{Step: NewRoute, At: now + pause}
	switch {
	case next.At > c.limits.Deadline, c.limits.IsRelay,
		c.hasLeftNode && c.IsInDoubt(),                       // the other nodes can do no better
		op.Kind == wire.KindMembers && IsUnsupported(c.last), // all nodes run an older version
		errors.Is(c.last, wire.ErrClock),                     // it will not be corrected in time
		c.limits.Unavailable != 0 && errors.Is(c.last, kv.ErrDiskFull):
		next = c.Abort(nil)
	}
	next.IsRingStale = c.rejections == 0 // no node has responded, so the addresses may have changed
	c.round++
	c.rejections = 0
	c.omitsEpoch = false
	return next
}

// BackOff returns the pause after a round, counted from 0. It doubles from about 15 ms to 0.5 s.
func BackOff(round int, random uint64) time.Duration {
	return time.Duration(5+random%20) * time.Millisecond << min(round, 5)
}

// Abort finishes a call that its sender cannot continue. cause may be nil after a failed attempt.
func (c *Call) Abort(cause error) Action {
	if c.last != nil && cause != nil {
		return c.finish(nil, errors.Join(c.last, cause))
	}
	return c.finish(nil, cmp.Or(c.last, cause))
}

// finish ends the call with an error. While an earlier attempt may have been applied, that error
// must report an unknown outcome, whatever became of the last attempt.
//
// Until its ceiling or its deadline has passed, an abandoned attempt could outrank the caller's
// next write, so the call does not end earlier.
func (c *Call) finish(response []byte, err error) Action {
	end := Action{Step: Finish, At: min(c.write.Pause(0), c.limits.Deadline)}
	switch lost, isLost := errors.AsType[*lostResponse](err); {
	case !c.IsInDoubt() || errors.Is(err, wire.ErrInDoubt):
		end.Response = response
		end.Err = err
	case isLost:
		end.Err = lost.err
	default: // the cause is not wrapped, because it would say that nothing was changed
		end.Err = fmt.Errorf("%w; the next request failed too: %v",
			cmp.Or(c.doubt, wire.ErrInDoubt), err)
	}
	return end
}
