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

// call sends a request to a node that holds its key, then to the next, until one has answered or
// the time is up. It makes no context of its own: with those for the request, for each attempt and
// for connecting, a client took 26 % more processor time per put, and 70 % more per get at R = 1.
func (c *ClusterClient) call(ctx context.Context, op *wire.Op) ([]byte, error) {
	if err := op.CheckAlone(); err != nil {
		return nil, err
	}
	deadline := wire.DeadlineOf(ctx, c.Timeout)
	began := c.outageClock()
	var last error
	tries := 0 // nodes asked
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
		rejections := 0 // of nodes that refused
		order := c.route(ring, op)
		for addr := order.next(); addr != "" && rejections < maxRejections; addr = order.next() {
			sent := c.outageClock()
			body, err := c.callNode(ctx, deadline, addr, op, attemptLimit(ring, op, tries))
			if err == nil {
				if tries > 0 {
					c.setSpare(addr)
				}
				return body, nil
			}
			if c.isOutage(op, err, began, sent, tries) {
				return nil, err
			}
			tries++
			if ctx.Err() == context.Canceled || !c.canRetry(op, err) ||
				ring.Alone && isDiskError(err) {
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
			return nil, last // they will not learn it
		}
		if rejections == 0 {
			c.markStale() // they may have moved
		}
		if errors.Is(last, wire.ErrClock) {
			return nil, last // clocks are not mended soon
		}
		if !backOff(ctx, deadline, try) { // every node has refused, but that may change soon
			return nil, last
		}
	}
}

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
	return op.Changes() || op.Patient || time.Since(sent) < readAttemptTimeout(tries)*3/4
}

// readAttemptTimeout is how long a read may take at one node after so many failed attempts.
func readAttemptTimeout(tries int) time.Duration { return attemptTimeout << min(tries, 5) }

// attemptLimit is how long one node may take before the request goes to the next, or 0 if the node
// has until the deadline. A standalone node has no alternative, and a repeated read would queue
// behind the abandoned response, which the node still transmits.
func attemptLimit(r *wire.Ring, op *wire.Op, tries int) time.Duration {
	if op.Changes() || op.Patient || r.Alone {
		return 0
	}
	return readAttemptTimeout(tries)
}

// maxRejections is how many nodes are asked in a row that refuse: after some of them the rest is no
// likelier to do better.
const maxRejections = 8

// worst is the one of two refusals to tell of, the later one if they tell as much. What a node says
// of the others tells most, then that the time was up, then that a node is not there or whom to
// ask instead.
func mostInformative(last, err error) error {
	if errorRank(err) < errorRank(last) {
		return last
	}
	return err
}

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

// again reports whether the request may be sent to somebody else after err.
func (c *ClusterClient) canRetry(op *wire.Op, err error) bool {
	if errors.Is(err, wire.ErrInDoubt) {
		return false
	}
	if _, broken := errors.AsType[*connError](err); broken {
		return true // also when the time for connecting was up: nothing was sent
	}
	if op.Kind == wire.KindMembers && isUnsupported(err) {
		return true // while a cluster is upgraded others know it
	}
	if errors.Is(err, context.Canceled) {
		return !op.Changes()
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return true // a change that the node had begun would be in doubt
	}
	_, unavailable := errors.AsType[*wire.UnavailableError](err)
	_, stale := errors.AsType[*wire.EpochError](err)
	_, redirect := errors.AsType[*wire.HolderError](err)
	return unavailable || stale || redirect || errors.Is(err, wire.ErrOverloaded) ||
		errors.Is(err, wire.ErrClock) || errors.Is(err, wire.ErrDraining) || isDiskError(err)
}

// isDiskError reports whether a node takes no writes for now. Another one may.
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

const (
	// connectTimeout is how long a request waits for a connection to a node before it goes to
	// the next one, and spareTimeout the same where another node is known to answer. The attempt
	// goes on.
	connectTimeout = 500 * time.Millisecond
	spareTimeout   = 100 * time.Millisecond
	// attemptTimeout is how long the first node gets before a read goes to the next; later ones
	// get twice that, and so on.
	attemptTimeout = 400 * time.Millisecond
	// slowAfter is when a node that has not answered is taken for one in trouble.
	slowAfter = 300 * time.Millisecond
	// probeTimeout bounds a probe of such a node. The time between two grows from the first pause
	// to the last: some addresses can never be reached from here.
	probeTimeout    = time.Second
	firstProbePause = 200 * time.Millisecond
	lastProbePause  = 2 * time.Second
)

func (c *ClusterClient) callNode(ctx context.Context, deadline time.Time, addr string, op *wire.Op,
	limit time.Duration) ([]byte, error) {
	conn, err := c.conn(addr)
	if err != nil {
		return nil, &connError{addr, err}
	}
	if err := c.connect(ctx, deadline, addr, conn); err != nil {
		c.noteFailure(ctx, addr, op.Key)
		return nil, &connError{addr, err}
	}
	// Whoever comes later asks others first. This request may be under way there, and waits.
	slow := time.AfterFunc(slowAfter, func() { c.markFailed(addr, op.Key) })
	defer slow.Stop()
	if limit > 0 {
		attempt := time.Now().Add(limit)
		if attempt.Before(deadline) {
			deadline = attempt
		}
	}
	resp, err := callBy(ctx, deadline, conn, op.Encode())
	if err != nil {
		c.noteFailure(ctx, addr, op.Key)
		if op.Changes() && (c.inDoubt == nil || errors.Is(err, c.inDoubt)) {
			return nil, fmt.Errorf("%w: %w", wire.ErrInDoubt, err)
		}
		return nil, &connError{addr, err}
	}
	body, err := wire.DecodeAnswer(resp)
	if _, malformed := errors.AsType[*wire.MessageError](err); malformed && op.Changes() {
		return nil, fmt.Errorf("%w: %w", wire.ErrInDoubt, err) // the node has answered, but what?
	}
	return body, err
}

// connect sees to it that there is a connection: a node that is not there must not keep a request
// from those that are.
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

// answered notes who has answered when others had not.
func (c *ClusterClient) setSpare(addr string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.spare = addr
}

// hasSpare reports whether there is a connection to another node than that at addr, which can be
// asked instead.
func (c *ClusterClient) hasSpare(addr string) bool {
	c.mu.Lock()
	spare := c.conns[c.spare]
	ok := c.spare != addr && !c.bad[c.spare]
	c.mu.Unlock()
	to, is := spare.(Connector)
	return ok && is && to.Connected()
}

// blame has an address asked last after an attempt that failed, unless the caller has given it up:
// a scan that had found enough blamed all nodes it was reading ahead from.
func (c *ClusterClient) noteFailure(ctx context.Context, addr string, key []byte) {
	if ctx.Err() != context.Canceled {
		c.markFailed(addr, key)
	}
}

func (c *ClusterClient) conn(addr string) (Caller, error) {
	c.mu.Lock()
	conn := c.conns[addr]
	c.mu.Unlock()
	if conn != nil {
		return conn, nil
	}
	conn, err := c.dial(addr)
	if err != nil {
		c.markFailed(addr, nil)
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing.Err() != nil { // nobody would close it
		return nil, errors.Join(errClientClosed, conn.Close())
	}
	if other := c.conns[addr]; other != nil {
		return other, conn.Close()
	}
	c.conns[addr] = conn
	return conn, nil
}

// failed has an address asked last until a read of the key at QUORUM succeeds there: a node that
// answers by itself but is cut off from the others is of no use either. The connection stays, and
// mends itself.
func (c *ClusterClient) markFailed(addr string, key []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.bad[addr] || c.closing.Err() != nil {
		return
	}
	if c.ring != nil && c.ring.Alone {
		return // there is no other node to prefer, and a probe would fetch the value again
	}
	c.bad[addr] = true
	if len(key) == 0 {
		key = []byte{0} // whether there is such a key is of no interest
	}
	probe := (&wire.Op{Kind: wire.KindRead, Key: key}).AppendTo(nil)
	c.probes.Go(func() { c.probe(addr, probe) })
}

func (c *ClusterClient) probe(addr string, request []byte) {
	for pause := firstProbePause; ; pause = min(2*pause, lastProbePause) {
		select {
		case <-time.After(pause):
		case <-c.closing.Done():
			return
		}
		c.mu.Lock()
		departed := !c.bad[addr]
		c.mu.Unlock()
		if departed {
			return // its node is no member any more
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
		if err == nil {
			c.mu.Lock()
			delete(c.bad, addr)
			c.mu.Unlock()
			return
		}
	}
}
