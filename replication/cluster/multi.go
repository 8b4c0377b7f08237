package cluster

import (
	"bytes"
	"context"
	"sync"
	"time"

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
	execute := func(ctx context.Context, reqs, resps [][]byte, space *node.ResponseSpace) {
		c.cacheDelay.awaitEviction(ctx, reqs...)
		c.callCoreAll(deadline, reqs, resps, space)
	}
	return c.node.ServeMulti(ctx, msg, dst, execute, execute)
}

// callCoreAll passes requests to the core as one batch, and waits for their responses, which arrive
// by the deadline.
func (c *Cluster) callCoreAll(deadline time.Time, reqs, resps [][]byte, space *node.ResponseSpace) {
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
			if space.Take(resp) {
				resps[i] = bytes.Clone(resp) // it is valid only during this call
			}
			pending.Done()
		})
	}

	if len(started) > 0 {
		pending.Add(len(started))
		c.Start(started, deadlines, callbacks)
		pending.Wait()
	}
}
