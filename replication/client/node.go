package client

import (
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/replication/internal/sender"
	"kvd/replication/wire"
)

// This file sends a request to one node, and marks the nodes that fail. A marked node is tried last
// until a probe succeeds. The spare is a node that has responded when others did not. While it is
// connected, the client waits less long for a connection to any other node.

var errClientClosed = errors.New("the client is closed")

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

// failoverCaller is a Caller with a failure detector, such as netquic.Client.
type failoverCaller interface {
	CallOnce(ctx context.Context, deadline time.Time, req, dst []byte, isRepeatable bool) (
		[]byte, error)
	IsSuspect() bool
}

// idleCaller is a Caller with a method for requests that wait for an event, such as that of a
// watcher. Their long response time must not be taken for a sign of overload.
type idleCaller interface {
	CallIdle(ctx context.Context, deadline time.Time, req, dst []byte) ([]byte, error)
	CallIdleOnce(ctx context.Context, deadline time.Time, req, dst []byte) ([]byte, error)
}

// callIdle sends such a request. With mayFailOver, it ends when the node falls silent.
func callIdle(ctx context.Context, deadline time.Time, conn Caller, req []byte,
	mayFailOver bool) ([]byte, error) {
	switch idler, ok := conn.(idleCaller); {
	case !ok:
		return callBy(ctx, deadline, conn, req)
	case mayFailOver:
		return idler.CallIdleOnce(ctx, deadline, req, nil)
	default:
		return idler.CallIdle(ctx, deadline, req, nil)
	}
}

const (
	// connectTimeout is how long a request waits for a connection before it tries the next node.
	// spareTimeout replaces it if another node is known to respond (see hasSpare). The connection
	// attempt continues in the background.
	connectTimeout = 500 * time.Millisecond
	spareTimeout   = 100 * time.Millisecond
	// slowAfter is how long a request may be in flight before its node is marked as failed. Like
	// sender.ReadTimeout and ringHedge, it includes the time for which the transport holds a
	// request to fill a batch, so it must stay far above that time.
	slowAfter = 300 * time.Millisecond
	// probeTimeout limits one probe of a failed node. The pause between probes doubles from
	// firstProbePause to lastProbePause, because some addresses are never reachable from a client.
	probeTimeout    = time.Second
	firstProbePause = 200 * time.Millisecond
	lastProbePause  = 2 * time.Second
)

// callNode sends the read op to addr once, and returns the response body.
func (c *ClusterClient) callNode(ctx context.Context, deadline time.Time, addr string,
	op *wire.Op) ([]byte, error) {
	conn, err := c.conn(addr)
	if err != nil {
		return nil, err
	}
	// The attempt has no time limit of its own (0), and ends if the node falls silent (true).
	resp, err := c.exchange(ctx, deadline, conn, op, 0, true)
	if err != nil {
		return nil, err
	}
	return wire.DecodeResponse(resp)
}

// exchange sends op to a node and returns its response. It waits for at most limit unless that is
// 0, and if mayAbandon is set, it stops waiting once the transport's failure detector finds the
// node silent. A transport failure is ErrInDoubt if op may have changed data, and a
// *sender.ConnError otherwise.
func (c *ClusterClient) exchange(ctx context.Context, deadline time.Time, conn *nodeConn,
	op *wire.Op, limit time.Duration, mayAbandon bool) ([]byte, error) {
	addr := conn.addr
	if err := c.connect(ctx, deadline, addr, conn.Caller); err != nil {
		return nil, c.connFailure(ctx, addr, op.Key, err)
	}

	a := exchanges.Get().(*exchange)
	a.request = op.AppendTo(a.request[:0])
	// If the node is slow, later requests try other nodes first. This request keeps waiting,
	// because the node may already be executing it. A write that awaits all replicas is exempt: it
	// is slow if any one of them is. So is a watcher, which waits for changes, and for the journals
	// of all members, and a read that waits for a hold.
	var now time.Time
	if op.AwaitReplicas || op.Kind == wire.KindAwait || op.Kind == wire.KindJournal ||
		op.Txn.WaitsForHold() {
		now = time.Now()
	} else {
		now = conn.inFlight.begin(a, op.Key)
	}

	if limit > 0 && now.Add(limit).Before(deadline) {
		deadline = now.Add(limit)
	}

	var resp []byte
	var err error
	// If there is another node to try, the transport may fail the request early (CallOnce).
	r := c.table().ring
	mayFailOver := conn.failover != nil && r != nil && len(r.Members) > 1
	switch {
	case op.Kind == wire.KindAwait:
		resp, err = callIdle(ctx, deadline, conn.Caller, a.request, mayFailOver)
	case mayFailOver:
		resp, err = conn.failover.CallOnce(ctx, deadline, a.request, nil, mayAbandon)
	default:
		resp, err = callBy(ctx, deadline, conn.Caller, a.request)
	}

	conn.inFlight.end(a)
	a.recycle()
	if err != nil {
		failure := c.connFailure(ctx, addr, op.Key, err)
		// c.inDoubt matches the transport errors after which the request may have been executed. If
		// it is nil, that applies to all of them; see NewClient.
		if op.Changes() && (c.inDoubt == nil || errors.Is(err, c.inDoubt)) {
			return nil, fmt.Errorf("%w: %w", wire.ErrInDoubt, err)
		}
		return nil, failure
	}
	return resp, nil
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
	return t.spare != addr && !t.isAvoided(t.spare) && t.conns[t.spare].isConnected()
}

// connFailure returns the transport error err as a ConnError. It marks addr as failed, unless the
// node has rejected the client's credentials or the caller has canceled the attempt. A scan that
// reaches its limit cancels its prefetches, which says nothing about the nodes.
func (c *ClusterClient) connFailure(ctx context.Context, addr string, key []byte, err error) error {
	if err = transportError(err); ctx.Err() != context.Canceled && !sender.IsAccessError(err) {
		c.markFailed(addr, key)
	}
	return &sender.ConnError{Addr: addr, Err: err}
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

	conn := &nodeConn{Caller: caller, addr: addr}
	conn.failover, _ = caller.(failoverCaller)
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
	if c.IsLocal || c.table().failed[addr] || c.closing.Err() != nil {
		return
	}
	c.updateLocked(func(t *routingTable) { t.failed = withEntry(t.failed, addr, true) })
	// A standalone node needs no quorum, so its probe need not fetch a possibly large value again.
	// The probe is still sent, because it makes a node that has restarted reset the connection.
	if r := c.table().ring; len(key) == 0 || (r != nil && r.IsStandalone) {
		key = []byte{0} // any key will do, whether or not it exists
	}
	probe := (&wire.Op{Kind: wire.KindRead, Key: key}).AppendTo(nil)
	c.background.Go(func() { c.probe(addr, probe) })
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

		if !c.table().failed[addr] {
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
			_, err = wire.DecodeResponse(resp)
		}
		if err == nil || sender.IsAccessError(transportError(err)) {
			c.update(func(t *routingTable) { t.failed = withoutEntry(t.failed, addr) })
			return
		}
	}
}
