package cluster

import (
	"bytes"
	"context"
	"sync"
	"time"

	"kvd/replication/internal/core"
	"kvd/replication/internal/settled"
	"kvd/replication/node"
	"kvd/replication/wire"
)

// serveMulti serves a multi-key request on a cluster member.
func (c *Cluster) serveMulti(ctx context.Context, msg, dst []byte) []byte {
	if err := c.admission.checkServing(); err != nil {
		c.node.Counters.Refused.Add(1)
		return wire.AppendError(dst, err)
	}
	deadline := wire.DeadlineOf(ctx, wire.DefaultTimeout)
	handling := core.Ordinary
	execute := func(ctx context.Context, reqs, resps [][]byte, space *node.ResponseSpace) {
		c.cacheDelay.awaitEviction(ctx, reqs...)
		c.callCoreAll(deadline, handling, reqs, resps, space)
	}
	readSmall := func(_ context.Context, reqs, resps [][]byte, space *node.ResponseSpace) {
		if op, _ := wire.DecodeOp(reqs[0]); settled.Takes(&op) && c.node.HasNewFeatures() {
			c.callCoreAll(deadline, core.OnlySettled, reqs, resps, space)
			handling = core.NotSettled
		}
	}
	return c.node.ServeMulti(ctx, msg, dst,
		node.MultiFuncs{ReadSmall: readSmall, Read: execute, Write: execute})
}

// callCoreAll passes requests to the core as one batch, and waits for their responses, which arrive
// by the deadline.
func (c *Cluster) callCoreAll(deadline time.Time, handling core.Handling, reqs, resps [][]byte,
	space *node.ResponseSpace) {
	isAttempt := handling == core.OnlySettled
	var pending sync.WaitGroup
	started := make([][]byte, 0, len(reqs))
	deadlines := make([]time.Time, 0, len(reqs))
	callbacks := make([]func([]byte), 0, len(reqs))
	for i, req := range reqs {
		if resp, ok := c.TryCall(req, nil); ok {
			if space.Take(resp) {
				resps[i] = resp
			}
			continue
		}

		started = append(started, req)
		deadlines = append(deadlines, deadline)
		callbacks = append(callbacks, func(resp []byte) {
			isRefused := isAttempt && wire.Status(resp[0]) == wire.StatusOverloaded
			if !isRefused && space.Take(resp) {
				resps[i] = bytes.Clone(resp) // it is valid only during this call
			}
			pending.Done()
		})
	}

	if len(started) > 0 {
		pending.Add(len(started))
		c.calls.start(started, deadlines, callbacks, handling)
		pending.Wait()
	}
}
