package replication

import (
	"context"
	"slices"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// The shell delays the writes to full caches; see core.FullCaches.

// isAnyCacheFull is cheap enough to precede every request.
func (c *Cluster) isAnyCacheFull() bool {
	until := c.core.FullCaches.AnyUntil()
	return until != 0 && time.Since(c.born) < until || c.node.isCacheFull()
}

func (c *Cluster) isCacheFullAt(id ring.NodeID) bool {
	if id == c.options.Self {
		return c.node.isCacheFull()
	}
	return time.Since(c.born) < c.core.FullCaches.Until(id)
}

// mustAwaitEviction reports whether awaitEviction would wait.
func (c *Cluster) mustAwaitEviction(req []byte) bool {
	return c.isAnyCacheFull() && slices.ContainsFunc(c.core.CacheWriters(req), c.isCacheFullAt)
}

// awaitEviction delays requests while one of them writes to a full cache. The requests of an
// InvokeHandler have waited already, as their invocation.
func (c *Cluster) awaitEviction(ctx context.Context, reqs ...[]byte) {
	if !c.isAnyCacheFull() || ctx.Value(invocationKey{}) == &c.invocations {
		return
	}
	var writers []ring.NodeID
	for _, req := range reqs {
		writers = append(writers, c.core.CacheWriters(req)...)
	}
	replica.AwaitEviction(ctx, func() bool { return slices.ContainsFunc(writers, c.isCacheFullAt) })
}
