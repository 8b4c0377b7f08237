package client

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"kvd/replication/internal/attempt"
	"kvd/replication/internal/sender"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// writeState is what the client needs to hide the failure of a node from a write. It asks what
// became of a linearizable write (see package attempt), and repeats any other (see package sender).
type writeState struct {
	attempt.Attempt
	repeated sender.Write
	doubt    error // why an attempt has had no response
	isPlain  bool  // a node has rejected an attempt, so the write is sent without one
}

// isInDoubt reports whether an earlier attempt may have been applied.
func (w *writeState) isInDoubt() bool { return w.IsInquiry || w.repeated.IsInDoubt() }

func (c *ClusterClient) sendsAttempts(r *wire.Ring, w *writeState) bool {
	return r.TakesAttempts && !c.IsLocal && !w.isPlain && len(r.Members) > 1
}

func (c *ClusterClient) isLinearizable(key []byte) bool {
	policy, _ := c.table().rules.Of(key)
	return policy == version.Linearizable
}

// tracks reports whether op is a linearizable write that is sent as an attempt. The node of a local
// client asks by itself.
func (c *ClusterClient) tracks(r *wire.Ring, op *wire.Op, w *writeState) bool {
	if w.IsInquiry {
		return true
	}
	if !c.sendsAttempts(r, w) || !op.Changes() {
		return false
	}
	if op.Kind == wire.KindWrite {
		return c.isLinearizable(op.Key)
	}
	return op.Kind == wire.KindChange || op.Kind == wire.KindTransact
}

// maxRefusals limits the attempts at one node whose tickets are outdated.
const maxRefusals = 4

// callTracked is callNode with the attempts of a write. If one gets no response, it returns a
// *connError, and the next call asks about that attempt or repeats it.
func (c *ClusterClient) callTracked(ctx context.Context, deadline time.Time, addr string,
	r *wire.Ring, op *wire.Op, w *writeState, tries int) ([]byte, error) {
	if !w.IsInquiry && c.repeats(r, op, w) {
		return c.callRepeated(ctx, deadline, addr, op, w)
	}
	for refusals := 0; c.tracks(r, op, w); refusals++ {
		if refusals == maxRefusals {
			return nil, &wire.UnavailableError{Need: 1}
		}
		resp, err := c.sendAttempt(ctx, deadline, addr, op, w)
		if err != nil {
			return nil, err
		}
		tickets, resp, isOutcome := attempt.Unwrap(resp)
		c.tickets.Merge(tickets)
		if isOutcome {
			w.IsInquiry = false
		}
		if isOutcome && len(resp) == 0 {
			continue
		}
		body, err := decodeResponse(op, resp)
		isRejected := isUnsupported(err) || errors.Is(err, wire.ErrNotLinearizable)
		switch {
		case isOutcome || !isRejected:
			return body, err
		case w.IsInquiry: // another node may be able to decide it
			return nil, &connError{addr, err}
		}
		w.isPlain = true // the ring is outdated, or the write fails without an attempt too
	}
	return c.callNode(ctx, deadline, addr, op, c.attemptLimit(r, op, tries))
}

// sendAttempt sends a new attempt of op, or the inquiry about the last one.
func (c *ClusterClient) sendAttempt(ctx context.Context, deadline time.Time, addr string,
	op *wire.Op, w *writeState) ([]byte, error) {
	if !w.IsInquiry {
		w.ID, w.Ticket = rand.Uint64()|1, c.tickets.Get(ring.PartitionOf(op.Key))
	}
	conn := c.table().conns[addr]
	w.WantsAll = conn != nil && conn.tickets.IsDue(time.Since(c.born))
	var space [attempt.MaxBytes]byte
	sent := *op
	sent.Attempt = w.AppendTo(space[:0])
	resp, err := c.exchange(ctx, deadline, addr, &sent, 0)
	if !errors.Is(err, wire.ErrInDoubt) {
		return resp, err
	}
	if !w.IsInquiry && w.At != 0 { // without a ticket it cannot run
		w.IsInquiry, w.doubt = true, err
	}
	return nil, &connError{addr, &lostResponse{err}}
}

// lostResponse is the failure of the transport during an attempt or an inquiry. It does not match
// ErrInDoubt, because the next node may still determine the outcome.
type lostResponse struct{ err error }

func (e *lostResponse) Error() string { return "no response: " + e.err.Error() }

func (e *lostResponse) Is(target error) bool {
	isContextError := target == context.DeadlineExceeded || target == context.Canceled
	return isContextError && errors.Is(e.err, target)
}
