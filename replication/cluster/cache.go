package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"kvd/replication/internal/core"
	"kvd/replication/internal/member/replica"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// cacheDelay makes a write to a cache bucket wait while a node that would store it has a full
// cache, so that eviction can catch up. The core never blocks, so the write waits before it enters
// the core. core.FullCaches records which peers have reported a full cache.
type cacheDelay struct {
	self        ring.NodeID
	core        *core.Core
	node        *node.Node
	clock       *clock
	invocations *invocations
}

// isAnyCacheFull reports whether this node has a full cache, or a peer has recently reported one.
// It is cheap enough to precede every request.
func (d *cacheDelay) isAnyCacheFull() bool {
	until := d.core.FullCaches.AnyUntil()
	return (until != 0 && d.clock.uptime() < until) || d.node.IsCacheFull()
}

func (d *cacheDelay) isCacheFullAt(id ring.NodeID) bool {
	if id == d.self {
		return d.node.IsCacheFull()
	}
	return d.clock.uptime() < d.core.FullCaches.Until(id)
}

// mustAwaitEviction reports whether awaitEviction would wait.
func (d *cacheDelay) mustAwaitEviction(req []byte) bool {
	return d.isAnyCacheFull() && slices.ContainsFunc(d.core.CacheWriters(req), d.isCacheFullAt)
}

// awaitEviction delays requests while one of them writes to a full cache. It does not delay the
// requests of an InvokeHandler, because the invocation that the handler executes has waited
// already.
func (d *cacheDelay) awaitEviction(ctx context.Context, reqs ...[]byte) (hasWaited bool) {
	if !d.isAnyCacheFull() || d.invocations.isHandler(ctx) {
		return false
	}
	var writers []ring.NodeID
	for _, req := range reqs {
		writers = append(writers, d.core.CacheWriters(req)...)
	}
	isFull := func() bool { return slices.ContainsFunc(writers, d.isCacheFullAt) }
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
