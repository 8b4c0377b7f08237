package cluster

import (
	"bytes"
	"context"
	"time"

	"kvd/replication/internal/core"
	"kvd/replication/internal/sender"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file has the three ways in which the transport passes a client request to a member: TryCall
// responds at once or declines, Start calls back when the response is ready, and Call blocks. The
// core is the member's state machine; see [Cluster].

// TryCall serves a request that needs no other node and does not block: a read with R = 1 of a key
// that is stored here.
func (c *Cluster) TryCall(req, dst []byte) ([]byte, bool) {
	if len(req) < 2 || wire.Kind(req[0]) != wire.KindRead || c.admission.checkServing() != nil {
		return dst, false
	}

	op, err := wire.DecodeOp(req)
	if err != nil || op.Level != ring.One || op.Synced || op.Check() != nil {
		return dst, false
	}

	part := ring.PartitionOf(op.Key)
	place := c.placement()
	// Only an owner that has received all of its data may serve the read by itself.
	if !place.Owns(c.options.Self, part) || c.replica.IsCatchingUp() ||
		c.core.Env.HasPublishedLoss(part) ||
		!c.core.HasInlineReads(op.Key, c.replica.Policy(op.Key)) {
		return dst, false
	}

	start := time.Now()
	buf := node.ReadBuffers.Get().(*[node.ReadBufferBytes]byte)
	defer node.ReadBuffers.Put(buf)

	o, _, done, err := c.replica.TryReadInto(buf[:0], part, op.Key)
	// If the epoch of the partition has changed during the read, the node may no longer own it.
	if !done || err != nil || c.placement().EpochOf(part) != place.EpochOf(part) {
		return dst, false // Call may read from disk, or use another replica
	}

	c.node.Counters.Ops[wire.KindRead].Record(time.Since(start), true)
	resp := wire.AppendReadResponse(dst, &op, &o, c.expiryTime(start), c.id,
		[]ring.NodeID{c.options.Self})
	c.node.Counters.Keys.Note(op.Key, len(resp)-len(dst))
	return resp, true
}

// Call serves any request. Failures are encoded in the response, so the error is always nil.
func (c *Cluster) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if len(req) == 0 {
		return c.node.Call(ctx, req, dst)
	}

	kind := wire.Kind(req[0])
	switch kind {
	case wire.KindGet, wire.KindPut, wire.KindDelete, wire.KindApply:
		return c.serveBasic(ctx, req, dst), nil
	case wire.KindMultiRead, wire.KindMultiWrite:
		return c.serveMulti(ctx, req, dst), nil
	case wire.KindDigest:
		return c.serveDigest(ctx, req, dst), nil
	case wire.KindScan:
		return wire.AppendError(dst, &wire.MessageError{Kind: kind,
			Reason: "a cluster must be scanned partition by partition"}), nil
	case wire.KindRead, wire.KindWrite, wire.KindBatch, wire.KindPage, wire.KindExplain,
		wire.KindRing, wire.KindMembers, wire.KindChange, wire.KindTransact,
		wire.KindJournal, wire.KindAwait:
		// The core serves these; see below.
	default:
		return c.node.Call(ctx, req, dst)
	}

	if kind == wire.KindMembers {
		if resp, isKeep := c.dispute.serveKeep(ctx, req, dst); isKeep {
			return resp, nil
		}
	}
	if err := c.checkServingFor(ctx, kind); err != nil {
		c.node.Counters.Refused.Add(1)
		return wire.AppendError(dst, err), nil
	}
	if err := c.node.AllowBackupSetting(req); err != nil {
		return wire.AppendError(dst, err), nil
	}
	if kind == wire.KindAwait {
		return append(dst, c.await(ctx, req)...), nil
	}
	if kind == wire.KindTransact {
		return append(dst, c.invocations.transact(ctx, req)...), nil
	}

	began := time.Now()
	resp := c.calls.call(ctx, req)
	if kind == wire.KindPage && isYieldingPage(req, resp) {
		// A long scan yields to other requests; see Node.YieldPage.
		c.node.YieldPage(ctx, began, len(resp))
	}
	return append(dst, resp...), nil
}

// Starts reports whether Start accepts req. It accepts reads and writes, unless the work queue is
// so long that Start might block, or a write must wait for eviction. The transport then uses Call.
func (c *Cluster) Starts(req []byte) bool {
	if len(req) == 0 || c.admission.checkServing() != nil || c.workers.isBacklogged() {
		return false
	}
	switch wire.Kind(req[0]) {
	case wire.KindRead, wire.KindWrite, wire.KindBatch, wire.KindChange, wire.KindTransact:
		return !c.cacheDelay.mustAwaitEviction(req)
	}
	return false
}

// Start passes requests to the core. Each request receives a response by its deadline.
func (c *Cluster) Start(reqs [][]byte, deadlines []time.Time, callbacks []func(resp []byte)) {
	c.calls.start(reqs, deadlines, callbacks, core.Ordinary)
}

// serveBasic serves a basic request, from a client that is unaware of clusters, at QUORUM. Of
// several siblings, a get returns the most recently written.
func (c *Cluster) serveBasic(ctx context.Context, req, dst []byte) []byte {
	r, err := wire.DecodeRequest(req)
	if err != nil {
		c.node.Counters.Malformed.Add(1)
		return wire.AppendError(dst, err)
	}

	op := &wire.Op{Kind: wire.KindRead, Key: r.Key}
	switch r.Kind {
	case wire.KindPut, wire.KindDelete:
		op = &wire.Op{Kind: wire.KindWrite, Key: r.Key, Value: r.Value, Durability: r.Durability,
			Tombstone: r.Kind == wire.KindDelete}
	case wire.KindApply:
		op = r.Batch()
	}

	response, _ := c.Call(ctx, op.AppendTo(nil), nil)
	body, err := wire.DecodeResponse(response)
	if err != nil {
		return append(dst, response...)
	}
	if r.Kind != wire.KindGet {
		return append(dst, byte(wire.StatusOK))
	}

	a, err := wire.DecodeOpResponse(body, true) // true: the response is that to a read
	if err != nil {
		return wire.AppendError(dst, err)
	}
	if len(a.Values) == 0 {
		return append(dst, byte(wire.StatusNotFound))
	}
	return append(append(dst, byte(wire.StatusOK)), a.Values[0]...)
}

// isYieldingPage reports whether a response is a full page of a scan that may yield, which means
// that the node delays its pages in favor of other requests. A client allows that by setting the
// limit of the page to sender.YieldingLimit.
func isYieldingPage(req, resp []byte) bool {
	if len(resp) < wire.MaxPageBytes/4 { // responses lack the clocks that count toward a page
		return false
	}
	op, err := wire.DecodeOp(req)
	if err != nil || op.Limit != sender.YieldingLimit {
		return false
	}
	if op.LastPart != 0 { // a span of partitions has a format of its own
		return true
	}
	_, hasMore, err := wire.AdvancePage(&op, resp[1:])
	return err == nil && hasMore
}

// await serves a KindAwait on a cluster member. The response carries no data, so a wait that ends
// early simply succeeds, and the watcher reads the journal again.
func (c *Cluster) await(ctx context.Context, req []byte) []byte {
	response := make(chan []byte, 1)
	c.Start([][]byte{req}, []time.Time{wire.DeadlineOf(ctx, wire.DefaultTimeout)},
		[]func([]byte){func(resp []byte) { response <- bytes.Clone(resp) }})
	select {
	case resp := <-response:
		return resp
	case <-ctx.Done():
	case <-c.node.Draining():
	}
	return []byte{byte(wire.StatusOK)}
}

// checkServingFor is like checkServing, with exemptions. A draining node still describes its ring,
// and serves the requests of an InvokeHandler, whose invocation is in flight already. Those two
// and requests about the members are also served while the local disk is stalled.
func (c *Cluster) checkServingFor(ctx context.Context, kind wire.Kind) error {
	err := c.admission.checkServingWithoutDisk()
	switch {
	case err == wire.ErrDraining && (kind == wire.KindRing || c.invocations.isHandler(ctx)):
		return nil
	case err != nil || kind == wire.KindRing || kind == wire.KindMembers:
		return err
	}
	if err := c.replica.StallError(); err != nil && !c.invocations.isHandler(ctx) {
		return err
	}
	return nil
}
