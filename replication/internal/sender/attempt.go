package sender

import (
	"errors"
	"time"

	"kvd/replication/internal/linear/attempt"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file makes the attempts of a Call, and reads their responses. An attempt is one transmission
// of a request. A write whose attempt got no response may have been applied, and is in doubt. It
// can continue at another node by one of two methods, which the package comment explains in full:
//
//   - A quorum write carries a ceiling, an upper bound on its timestamp. A repeat also carries a
//     floor, the highest ceiling of the abandoned attempts, and gets a timestamp above that.
//   - A linearizable write carries a ticket, which restricts it to one Paxos round. An inquiry then
//     asks whether the attempt was applied.

// Peer is what a sender remembers about one node. It is safe for concurrent use.
type Peer struct {
	Clock   Clock           // the estimate from which ceilings are computed
	Tickets attempt.Refresh // when to ask the node for all of its tickets
}

// Target describes the node that gets an attempt, and its cluster.
type Target struct {
	Addr         string
	IsStandalone bool
	// TakesAttempts is set if writes may have a ceiling or a ticket. The remaining fields are
	// needed only then, or while the call is in doubt.
	TakesAttempts  bool
	IsLinearizable bool // the key is in a linearizable bucket
	HasNewFeatures bool // see ring.HasNewFeatures
	// SharedBytes is the size of the rest of a multi-key request that contains the attempt, or 0.
	SharedBytes int
	Peer        *Peer
	Tickets     *attempt.Table // the latest ticket of each partition
	Deletes     *Deletes       // shared by all calls of the sender
}

// method is the way in which an attempt is sent. It determines what the sender can do if the
// attempt gets no response.
type method uint8

const (
	plain   method = iota // unchanged; a write then has an unknown outcome
	bounded               // with a ceiling, so that the write can be repeated
	tracked               // with a ticket or as an inquiry, so that its outcome can be determined
)

// chooseMethod returns the method of the next attempt. While an earlier attempt may have been
// applied, the call keeps the method of that attempt, whatever the next Target says.
func (c *Call) chooseMethod(op *wire.Op) method {
	switch isWrite := op.Kind == wire.KindWrite; {
	case c.attempt.IsInquiry:
		return tracked
	case c.write.isInDoubt():
		return bounded
	case !c.to.TakesAttempts || c.isPlain || !op.Changes():
		return plain
	case (isWrite || op.Kind == wire.KindBatch) && !c.to.IsLinearizable:
		return bounded
	case isWrite || op.Kind == wire.KindChange || op.Kind == wire.KindTransact:
		return tracked
	}
	return plain
}

// Prepare returns the next attempt of op.
func (c *Call) Prepare(op *wire.Op, to Target, now time.Duration) wire.Op {
	sent := *op
	if c.omitsEpoch {
		sent.Epoch = 0
	}

	c.to = to
	c.sent = now
	c.hasEpoch = sent.Epoch != 0
	c.method = c.chooseMethod(op)

	switch c.method {
	case bounded:
		// A delete that completes after the first attempt may have followed it.
		if !c.write.isInDoubt() && op.Kind == wire.KindWrite {
			c.write.deleted = to.Deletes.stampOf(op.Key)
		}
		c.write.Prepare(&sent, to.SharedBytes, &to.Peer.Clock, now)
		if to.HasNewFeatures {
			sent.FirstSent = c.write.FirstSent(&to.Peer.Clock)
		}
	case tracked:
		// An inquiry keeps the ID and the ticket of the attempt that it asks about.
		if a := &c.attempt; !a.IsInquiry {
			a.ID = c.random.Uint64() | 1 // never 0
			a.Ticket = to.Tickets.Get(ring.PartitionOf(op.Key))
			a.HasNewFeatures = to.HasNewFeatures
		}
		c.attempt.WantsAll = to.Peer.Tickets.IsDue(now)
		sent.Attempt = c.attempt.AppendTo(make([]byte, 0, attempt.MaxBytes))
	}
	return sent
}

// MayAbandon reports whether a prepared attempt can continue elsewhere if its node is silent. Any
// other request must keep waiting.
func MayAbandon(sent *wire.Op) bool {
	// A read with Op.IsBlocking must normally stay at its node. A read of the journal (the change
	// feed) is the exception, because any other node can serve it.
	isRead := !sent.Changes() && (!sent.IsBlocking || sent.Kind == wire.KindJournal)
	return isRead || sent.Attempt != nil || sent.Ceiling != 0
}

// RepeatAt returns the earliest time at which the last attempt is repeated if it has no response.
func (c *Call) RepeatAt() time.Duration { return c.write.RepeatAt() }

// abandon records that the last attempt may have been applied, or may still be.
func (c *Call) abandon() {
	if c.method == bounded {
		c.write.Abandon()
	} else if c.attempt.At != 0 { // an attempt without a ticket cannot run, so it needs no inquiry
		c.attempt.IsInquiry = true
	}
}

// Responded handles the response to the last attempt. The slices of the returned Action alias
// response.
func (c *Call) Responded(op *wire.Op, response []byte, now time.Duration) Action {
	// Remove what the method has added to the response.
	isFinal := true    // the node has not asked for another attempt
	isOutcome := false // the response states what became of a tracked attempt
	switch c.method {
	case bounded:
		response, isFinal = c.write.Handle(response, &c.to.Peer.Clock, now)
	case tracked:
		var tickets []byte
		tickets, response, isOutcome = attempt.Unwrap(response)
		if isOutcome {
			c.to.Tickets.Merge(tickets)
			c.attempt.IsInquiry = false
			// An empty response says that the attempt was not applied, so a new one must follow.
			isFinal = len(response) > 0
		}
	}

	if !isFinal {
		return c.refused(op, now)
	}

	body, err := Decode(op, response)
	switch {
	case err == nil:
		if c.method == bounded && op.Kind == wire.KindWrite && op.Tombstone {
			c.to.Deletes.note(op.Key, body)
		}
		return Action{Step: Finish, Response: response, Body: body}
	case !isOutcome && c.mayLeaveNode(err):
		// The node may be cut off from its peers, so the write continues at another one.
		c.hasLeftNode = true
		return c.Failed(op, err, now)
	case isOutcome || c.limits.IsRelay || !c.isMethodRejected(err):
		// The error is handled like that of a plain request. In all remaining cases, the node has
		// rejected the method itself: the ceiling or the ticket.
		return c.fail(op, response, err, now)
	case c.IsInDoubt(): // another node may accept the floor or the inquiry
		return c.fail(op, nil, &ConnError{c.to.Addr, err}, now)
	}
	// The sender's ring may be outdated, so that the bucket does not support this method. A plain
	// attempt then succeeds. Otherwise it fails too, and shows the real error.
	c.isPlain = true
	return Action{Step: SameNode}
}

// mayLeaveNode reports whether a response that reports an unknown outcome is treated like a lost
// response, so that the write continues at another node. That happens once per call, and only if no
// other replica has acknowledged the write, because the node may then be cut off from its peers. A
// relay, a node that forwards a client's write, leaves that to the client.
func (c *Call) mayLeaveNode(err error) bool {
	doubt, ok := errors.AsType[*wire.InDoubtError](err)
	return ok && doubt.Got <= 1 && c.method != plain && !c.limits.IsRelay && !c.hasLeftNode
}

// Delay returns how much later than expected the last attempt has reached its node. A ceiling is
// the expected time on the node's clock plus a margin for delays; see ceiling.go. The actual time
// is known only from a successful response to an attempt with a ceiling.
func (c *Call) Delay(response []byte) (delay time.Duration, isKnown bool) {
	_, began, ok := splitClock(response)
	return time.Duration(began-c.write.ceiling)*time.Millisecond + c.write.margin,
		ok && c.method == bounded
}

// refused handles a response that asks for a higher ceiling, or that brings a newer ticket.
func (c *Call) refused(op *wire.Op, now time.Duration) Action {
	c.refusals++
	if at := now + c.write.Pause(now); c.refusals < MaxRefusals && at < c.limits.Deadline {
		return Action{Step: SameNode, At: at}
	}
	return c.fail(op, nil, &wire.UnavailableError{Need: 1}, now)
}

// isMethodRejected reports whether err may be due to the ceiling or the ticket of the attempt.
func (c *Call) isMethodRejected(err error) bool {
	if c.method == plain || errors.Is(err, wire.ErrInDoubt) {
		return false
	}
	return IsRejectedAsMalformed(err) ||
		(c.method == tracked && errors.Is(err, wire.ErrNotLinearizable))
}
