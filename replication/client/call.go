package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"kvd/lsm/kv"
	"kvd/replication/wire"
)

// call sends op to the nodes of its route, one at a time, until one succeeds, an error rules out a
// retry, or the deadline passes. It passes deadlines as values instead of deriving contexts:
// contexts for the request, each attempt and each connect cost 26 % more client CPU per put, and 70
// % more per get at R = 1.
func (c *ClusterClient) call(ctx context.Context, op *wire.Op) ([]byte, error) {
	if err := op.CheckAlone(); err != nil {
		return nil, err
	}
	var w writeState
	body, err := c.callInTurn(ctx, op, &w)
	if err == nil || !w.isInDoubt() || errors.Is(err, wire.ErrInDoubt) {
		return body, err
	}
	if lost, isLost := errors.AsType[*lostResponse](err); isLost {
		return nil, lost.err
	}
	// The cause is not wrapped, because it would say that nothing was changed.
	return nil, fmt.Errorf("%w; the next request failed too: %v", cmp.Or(w.doubt, wire.ErrInDoubt),
		err)
}

func (c *ClusterClient) callInTurn(ctx context.Context, op *wire.Op, w *writeState) (
	[]byte, error) {
	deadline := wire.DeadlineOf(ctx, c.Timeout)
	began, tries := c.history(ctx) // tries counts the failed attempts of all rounds
	var last error
	for try := 0; ; try++ {
		ring, err := c.currentRing(ctx, deadline)
		if err != nil {
			return nil, errors.Join(last, err)
		}
		if err := c.checkFor(ring, op); err != nil {
			return nil, err
		}
		op.Epoch = ring.Epoch
		op.TellExpiry = ring.Level >= expiryLevel && !op.Changes()
		rejections := 0 // error responses in this round
		order := c.route(ring, op)
		for addr := order.next(); addr != "" && rejections < maxRejections; addr = order.next() {
			sent := c.outageClock()
			body, err := c.callTracked(ctx, deadline, addr, ring, op, w, tries)
			if isMisrouted(op, err) {
				// Without an epoch, the node passes the request on to the current owners, so no
				// request has to wait for the new ring.
				c.refreshRing(ring)
				op.Epoch = 0
				body, err = c.callTracked(ctx, deadline, addr, ring, op, w, tries)
			}
			if err == nil {
				if tries > 0 {
					c.setSpare(addr)
				}
				return body, nil
			}
			if isCutShort(last, err, time.Until(deadline)) {
				return nil, last
			}
			if c.isOutage(op, err, began, sent, tries) {
				return nil, err
			}
			tries++
			if ctx.Err() == context.Canceled || !c.canRetry(op, err) ||
				ring.Alone && (isDiskError(err) || isUnsupported(err)) {
				return nil, c.explainStandalone(ctx, deadline, ring, err)
			}
			if _, broken := errors.AsType[*connError](err); !broken {
				rejections++
			}
			if other, ok := errors.AsType[*wire.HolderError](err); ok {
				c.noteLeader(op.Key, other.Node)
				order = c.route(ring, op)
			}
			last = mostInformative(last, err)
			if ctx.Err() != nil || c.closing.Err() != nil || !time.Now().Before(deadline) {
				return nil, last
			}
			if _, stale := errors.AsType[*wire.EpochError](err); stale {
				c.markStale()
				break
			}
		}
		if op.Kind == wire.KindMembers && isUnsupported(last) {
			return nil, last // retrying does not help nodes of an older version
		}
		if rejections == 0 {
			c.markStale() // no node responded, so their addresses may have changed
		}
		if errors.Is(last, wire.ErrClock) {
			return nil, last // clock skew is unlikely to be corrected before the deadline
		}
		if c.UnavailableTimeout != 0 && errors.Is(last, kv.ErrDiskFull) {
			return nil, last // no node has room, and this caller prefers a prompt error
		}
		if !backOff(ctx, deadline, try) { // every node failed, but that may be temporary
			return nil, last
		}
	}
}

// isMisrouted reports whether a node has rejected op because the client's ring is outdated. In a
// membership request, the epoch is a condition instead.
func isMisrouted(op *wire.Op, err error) bool {
	_, isStale := errors.AsType[*wire.EpochError](err)
	return isStale && op.Epoch != 0 && op.Kind != wire.KindMembers
}

// maxBackOff exceeds every pause of backOff.
const maxBackOff = 800 * time.Millisecond

// backOff waits before the next round of attempts. It returns false if there is no time for one.
func backOff(ctx context.Context, deadline time.Time, round int) bool {
	pause := time.Duration(5+rand.IntN(20)) * time.Millisecond << min(round, 5)
	if time.Until(deadline) < pause {
		return false
	}
	select {
	case <-time.After(pause):
		return true
	case <-ctx.Done():
		return false
	}
}

// isCutShort reports whether the retry of an overloaded request has failed only because it had too
// little time left. The node reports that as unavailable replicas, which would hide the real cause.
func isCutShort(last, err error, left time.Duration) bool {
	const margin = 100 * time.Millisecond // a partition leader gives up a little early
	_, isUnavailable := errors.AsType[*wire.UnavailableError](err)
	return isUnavailable && left < margin && errors.Is(last, wire.ErrOverloaded)
}

type firstAttemptKey struct{}

// AfterAttempt returns a context for a request whose first attempt the caller has made itself, at
// the given time. A client with IsLocal continues its time limits from that attempt.
func AfterAttempt(ctx context.Context, began time.Time) context.Context {
	return context.WithValue(ctx, firstAttemptKey{}, began)
}

// history returns when a request began, and how many of its attempts have failed already.
func (c *ClusterClient) history(ctx context.Context) (began time.Time, tries int) {
	if c.IsLocal {
		if began, ok := ctx.Value(firstAttemptKey{}).(time.Time); ok {
			return began, 1
		}
	}
	return c.outageClock(), 0
}

// outageClock reads the clock only if isOutage needs it.
func (c *ClusterClient) outageClock() time.Time {
	if c.UnavailableTimeout == 0 {
		return time.Time{}
	}
	return time.Now()
}

// isOutage reports whether a request has been refused for lack of replicas for UnavailableTimeout.
// A node gives the same error to a read that has used up the time of its attempt. That read may be
// merely slow, so it is retried with more time.
func (c *ClusterClient) isOutage(op *wire.Op, err error, began, sent time.Time, tries int) bool {
	_, isUnavailable := errors.AsType[*wire.UnavailableError](err)
	if !isUnavailable || c.UnavailableTimeout == 0 || time.Since(began) < c.UnavailableTimeout {
		return false
	}
	return op.Changes() || op.Patient || time.Since(sent) < c.readAttemptTimeout(tries)*3/4
}

// readAttemptTimeout returns the time limit of a read at one node after tries failed attempts.
//
// A local client repeats a read at the same node. That helps only if a message between nodes was
// dropped, and otherwise queues another copy of the value behind the one in transit.
func (c *ClusterClient) readAttemptTimeout(tries int) time.Duration {
	if c.IsLocal {
		tries += 2
	}
	return attemptTimeout << min(tries, 5)
}

// attemptLimit is how long one node may take before the request goes to the next, or 0 if the node
// has until the deadline. A standalone node has no alternative, and a repeated read would queue
// behind the abandoned response, which the node still transmits.
func (c *ClusterClient) attemptLimit(r *wire.Ring, op *wire.Op, tries int) time.Duration {
	if op.Changes() || op.Patient || r.Alone {
		return 0
	}
	return c.readAttemptTimeout(tries)
}

// maxRejections limits the error responses in one round of attempts. After that many, the remaining
// nodes are unlikely to succeed.
const maxRejections = 8

// mostInformative returns the error with the higher errorRank, or the later error err on a tie.
func mostInformative(last, err error) error {
	if errorRank(err) < errorRank(last) {
		return last
	}
	return err
}

// errorRank orders errors by their value to the caller. A node's own error, such as too few
// replicas, ranks highest. A timeout comes next. Connection errors and redirects rank lowest.
func errorRank(err error) int {
	if err == nil {
		return 0
	}
	_, broken := errors.AsType[*connError](err)
	_, stale := errors.AsType[*wire.EpochError](err)
	_, redirect := errors.AsType[*wire.HolderError](err)
	switch {
	case broken || stale || redirect:
		return 1
	case errors.Is(err, context.DeadlineExceeded):
		return 2
	}
	return 3
}

// canRetry reports whether op may be sent again after it failed with err. It never allows retrying
// a write that has ended with an unknown outcome.
func (c *ClusterClient) canRetry(op *wire.Op, err error) bool {
	if errors.Is(err, wire.ErrInDoubt) {
		// A node that is shutting down judges a request only by its kind.
		return op.Kind == wire.KindTransact && !op.Changes()
	}
	if isAccessError(err) {
		return false
	}
	if _, broken := errors.AsType[*connError](err); broken {
		return true // nothing was written, even if connecting timed out
	}
	if op.Kind == wire.KindMembers && isUnsupported(err) {
		return true // during a rolling upgrade, another node may support it
	}
	if errors.Is(err, context.Canceled) {
		return !op.Changes()
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return true // a write that the node had started would be ErrInDoubt
	}
	_, unavailable := errors.AsType[*wire.UnavailableError](err)
	_, stale := errors.AsType[*wire.EpochError](err)
	_, redirect := errors.AsType[*wire.HolderError](err)
	return unavailable || stale || redirect || errors.Is(err, wire.ErrOverloaded) ||
		errors.Is(err, wire.ErrClock) || errors.Is(err, wire.ErrDraining) || isDiskError(err)
}

// isDiskError reports whether a node's storage engine currently rejects writes. Another node may
// accept them.
func isDiskError(err error) bool {
	return errors.Is(err, kv.ErrDiskFull) || errors.Is(err, kv.ErrSuspended) ||
		errors.Is(err, kv.ErrReadOnly)
}
