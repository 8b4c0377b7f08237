package client

import (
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
			body, err := c.callNode(ctx, deadline, addr, op, c.attemptLimit(ring, op, tries))
			if isMisrouted(op, err) {
				// Without an epoch, the node passes the request on to the current owners, so no
				// request has to wait for the new ring.
				c.refreshRing(ring)
				op.Epoch = 0
				body, err = c.callNode(ctx, deadline, addr, op, c.attemptLimit(ring, op, tries))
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
// a write that may have been started.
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

var errClientClosed = errors.New("the client is closed")

// connError is a failure to reach a node, after which the request certainly had no effect.
type connError struct {
	addr string
	err  error
}

func (e *connError) Error() string {
	return fmt.Sprintf("node at %s: %v", e.addr, e.err)
}

func (e *connError) Unwrap() error { return e.err }

// Connector is an optional interface of a [Caller]. Connect makes a single connection attempt and
// returns its result without retrying.
type Connector interface {
	Connected() bool
	Connect(ctx context.Context) error
}

// TimedCaller is an optional interface of a [Caller] that accepts a deadline directly, which avoids
// creating a context for each request.
type TimedCaller interface {
	CallBy(ctx context.Context, deadline time.Time, req, dst []byte) ([]byte, error)
}

func callBy(ctx context.Context, deadline time.Time, conn Caller, req []byte) ([]byte, error) {
	if t, ok := conn.(TimedCaller); ok {
		return t.CallBy(ctx, deadline, req, nil)
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	return conn.Call(ctx, req, nil)
}

// idleCaller is a Caller that must not take a request that waits for an event for a sign of
// overload.
type idleCaller interface {
	CallIdle(ctx context.Context, deadline time.Time, req, dst []byte) ([]byte, error)
}

func callIdle(ctx context.Context, deadline time.Time, conn Caller, req []byte) ([]byte, error) {
	if idler, ok := conn.(idleCaller); ok {
		return idler.CallIdle(ctx, deadline, req, nil)
	}
	return callBy(ctx, deadline, conn, req)
}

const (
	// connectTimeout is how long a request waits for a connection before it tries the next node.
	// spareTimeout replaces it if another node is known to respond (see hasSpare). The connection
	// attempt continues in the background.
	connectTimeout = 500 * time.Millisecond
	spareTimeout   = 100 * time.Millisecond
	// attemptTimeout limits the first attempt of a read. See readAttemptTimeout for later attempts.
	attemptTimeout = 400 * time.Millisecond
	// slowAfter is how long a request may be in flight before its node is marked as failed. Like
	// attemptTimeout and ringHedge, it includes the time for which the transport holds a request to
	// fill a batch, so it must stay far above that time.
	slowAfter = 300 * time.Millisecond
	// probeTimeout limits one probe of a failed node. The pause between probes doubles from
	// firstProbePause to lastProbePause, because some addresses are never reachable from a client.
	probeTimeout    = time.Second
	firstProbePause = 200 * time.Millisecond
	lastProbePause  = 2 * time.Second
)

// callNode makes one attempt of op at addr and returns the response body. A transport failure is
// ErrInDoubt if op may have changed data, and a *connError otherwise.
func (c *ClusterClient) callNode(ctx context.Context, deadline time.Time, addr string, op *wire.Op,
	limit time.Duration) ([]byte, error) {
	conn, err := c.conn(addr)
	if err != nil {
		return nil, &connError{addr, err}
	}
	if err := c.connect(ctx, deadline, addr, conn.Caller); err != nil {
		return nil, c.connFailure(ctx, addr, op.Key, err)
	}
	a := attempts.Get().(*attempt)
	a.request = op.AppendTo(a.request[:0])
	// If the node is slow, later requests try other nodes first. This request keeps waiting,
	// because the node may already be executing it. A write that awaits all replicas is exempt: it
	// is slow if any one of them is. So is a watcher that waits for changes.
	var now time.Time
	if op.AwaitReplicas || op.Kind == wire.KindAwait {
		now = time.Now()
	} else {
		now = conn.inFlight.begin(a, op.Key)
	}
	if limit > 0 && now.Add(limit).Before(deadline) {
		deadline = now.Add(limit)
	}
	var resp []byte
	if op.Kind == wire.KindAwait {
		resp, err = callIdle(ctx, deadline, conn.Caller, a.request)
	} else {
		resp, err = callBy(ctx, deadline, conn.Caller, a.request)
	}
	conn.inFlight.end(a)
	a.recycle()
	if err != nil {
		failure := c.connFailure(ctx, addr, op.Key, err)
		if op.Changes() && (c.inDoubt == nil || errors.Is(err, c.inDoubt)) {
			return nil, fmt.Errorf("%w: %w", wire.ErrInDoubt, err)
		}
		return nil, failure
	}
	body, err := wire.DecodeAnswer(resp)
	if _, malformed := errors.AsType[*wire.MessageError](err); malformed && op.Changes() {
		return nil, fmt.Errorf("%w: %w", wire.ErrInDoubt, err) // the response is unreadable
	}
	return body, err
}

// connect establishes the connection if there is none. It waits only briefly, so that an
// unreachable node does not use up the time that the request needs for other nodes.
func (c *ClusterClient) connect(ctx context.Context, deadline time.Time, addr string,
	conn Caller) error {
	to, ok := conn.(Connector)
	if !ok || to.Connected() {
		return nil
	}
	timeout := connectTimeout
	if c.hasSpare(addr) {
		timeout = spareTimeout
	}
	if latest := time.Now().Add(timeout); latest.Before(deadline) {
		deadline = latest
	}
	dialing, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	return to.Connect(dialing)
}

// setSpare records the address that responded after other addresses had failed.
func (c *ClusterClient) setSpare(addr string) {
	if c.table().spare != addr {
		c.update(func(t *routingTable) { t.spare = addr })
	}
}

// hasSpare reports whether the spare address differs from addr, is not marked as failed, and is
// connected.
func (c *ClusterClient) hasSpare(addr string) bool {
	t := c.table()
	spare := t.conns[t.spare]
	if spare == nil || t.spare == addr || t.bad[t.spare] {
		return false
	}
	to, ok := spare.Caller.(Connector)
	return ok && to.Connected()
}

// connFailure returns the transport error err as a *connError. It marks addr as failed, unless the
// node has rejected the client's credentials or the caller has canceled the attempt. A scan that
// reaches its limit cancels its prefetches, which says nothing about the nodes.
func (c *ClusterClient) connFailure(ctx context.Context, addr string, key []byte, err error) error {
	if err = transportError(err); ctx.Err() != context.Canceled && !isAccessError(err) {
		c.markFailed(addr, key)
	}
	return &connError{addr, err}
}

// conn returns the transport to addr, and creates it on first use.
func (c *ClusterClient) conn(addr string) (*nodeConn, error) {
	if conn := c.table().conns[addr]; conn != nil {
		return conn, nil
	}
	caller, err := c.dial(addr)
	if err != nil {
		c.markFailed(addr, nil)
		return nil, err
	}
	conn := &nodeConn{Caller: caller}
	conn.inFlight.onSlow = func(key []byte) { c.markFailed(addr, key) }
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing.Err() != nil { // Close may have run already, and would miss conn
		return nil, errors.Join(errClientClosed, conn.Close())
	}
	if other := c.table().conns[addr]; other != nil {
		return other, conn.Close()
	}
	c.updateLocked(func(t *routingTable) { t.conns = withEntry(t.conns, addr, conn) })
	return conn, nil
}

// markFailed moves addr to the end of every route until a probe succeeds. The probe reads key at
// QUORUM, because a node that responds but is partitioned from its peers cannot serve requests
// either. The transport stays open and reconnects by itself.
func (c *ClusterClient) markFailed(addr string, key []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.IsLocal || c.table().bad[addr] || c.closing.Err() != nil {
		return
	}
	c.updateLocked(func(t *routingTable) { t.bad = withEntry(t.bad, addr, true) })
	// A standalone node needs no quorum, so its probe need not fetch a possibly large value again.
	// The probe is still sent, because it makes a node that has restarted reset the connection.
	if r := c.table().ring; len(key) == 0 || r != nil && r.Alone {
		key = []byte{0} // any key will do, whether or not it exists
	}
	probe := (&wire.Op{Kind: wire.KindRead, Key: key}).AppendTo(nil)
	c.probes.Go(func() { c.probe(addr, probe) })
}

// probe repeats request until it succeeds at addr, and then clears the mark of markFailed. A denial
// counts as a success, because the user may have no right to read the key of the probe.
func (c *ClusterClient) probe(addr string, request []byte) {
	for pause := firstProbePause; ; pause = min(2*pause, lastProbePause) {
		select {
		case <-time.After(pause):
		case <-c.closing.Done():
			return
		}
		if !c.table().bad[addr] {
			return // closeDepartedLocked has removed the address
		}
		conn, err := c.conn(addr)
		if err != nil {
			continue
		}
		ctx, cancel := context.WithTimeout(c.closing, probeTimeout)
		resp, err := conn.Call(ctx, request, nil)
		cancel()
		if err == nil {
			_, err = wire.DecodeAnswer(resp)
		}
		if err == nil || isAccessError(transportError(err)) {
			c.update(func(t *routingTable) { t.bad = withoutEntry(t.bad, addr) })
			return
		}
	}
}
