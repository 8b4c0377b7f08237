package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A write to a cache bucket waits while a node that would store it has a full cache, so that
// eviction can catch up. The core never blocks, so the Cluster delays the write before it passes it
// to the core; see core.FullCaches.

// isAnyCacheFull reports whether this node has a full cache, or a peer has recently reported one.
// It is cheap enough to precede every request.
func (c *Cluster) isAnyCacheFull() bool {
	until := c.core.FullCaches.AnyUntil()
	return (until != 0 && time.Since(c.born) < until) || c.node.IsCacheFull()
}

func (c *Cluster) isCacheFullAt(id ring.NodeID) bool {
	if id == c.options.Self {
		return c.node.IsCacheFull()
	}
	return time.Since(c.born) < c.core.FullCaches.Until(id)
}

// mustAwaitEviction reports whether awaitEviction would wait.
func (c *Cluster) mustAwaitEviction(req []byte) bool {
	return c.isAnyCacheFull() && slices.ContainsFunc(c.core.CacheWriters(req), c.isCacheFullAt)
}

// awaitEviction delays requests while one of them writes to a full cache. It does not delay the
// requests of an InvokeHandler, because the invocation that the handler executes has waited
// already.
func (c *Cluster) awaitEviction(ctx context.Context, reqs ...[]byte) (hasWaited bool) {
	if !c.isAnyCacheFull() || ctx.Value(invocationKey{}) == &c.invocations {
		return false
	}
	var writers []ring.NodeID
	for _, req := range reqs {
		writers = append(writers, c.core.CacheWriters(req)...)
	}
	isFull := func() bool { return slices.ContainsFunc(writers, c.isCacheFullAt) }
	hasWaited = isFull()
	replica.AwaitEviction(ctx, isFull)
	return hasWaited
}

// afterDelay adapts the response to a write that has waited for eviction. If that write finds too
// few replicas, which may be due to a change of leader, a client would count the wait as an outage
// and give up at once. The error is therefore reported as an overload, after which a client
// retries.
func afterDelay(response []byte) []byte {
	_, err := wire.DecodeResponse(response)
	if _, isUnavailable := errors.AsType[*wire.UnavailableError](err); !isUnavailable {
		return response
	}
	return wire.AppendError(nil, fmt.Errorf("%w: the write has waited for eviction, and then "+
		"found too few replicas", wire.ErrOverloaded))
}
