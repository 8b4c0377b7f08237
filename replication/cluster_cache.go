package replication

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// A member whose eviction is behind tells the others, and the member that receives a write from a
// client delays it while that holds for an owner of the key. This happens outside the core. A
// replica or a partition leader must not delay a write itself: its peers would take it for slow and
// replace it as the leader, which leaves writes in doubt.
const (
	cacheFullInterval = 100 * time.Millisecond // least time between two announcements
	cacheFullLifetime = 500 * time.Millisecond // for which a peer believes one
)

// fullCaches records the members whose caches are full. Times are since Cluster.born.
type fullCaches struct {
	announced atomic.Int64 // when this node last told its peers
	anyUntil  atomic.Int64 // the latest of until, or 0 if no peer has ever been full
	until     sync.Map     // time.Duration by ring.NodeID
}

// announceFullCache is called for every tick and every batch of peer messages, so that the writes
// that fill a cache also cause the announcement. While the cache is full, it schedules a tick.
func (c *Cluster) announceFullCache() {
	if !c.node.isCacheFull() {
		return
	}
	// While all writers wait, there may be no other tick or message before the announcement lapses.
	c.tickBy(time.Since(c.born) + cacheFullInterval)
	now, last := int64(time.Since(c.born)), c.full.announced.Load()
	if now < last+int64(cacheFullInterval) || !c.full.announced.CompareAndSwap(last, now) ||
		len(c.core.Caches()) == 0 {
		return
	}
	m := env.Message{Kind: env.MsgCacheFull, Cluster: checkpointNode{c}.mark()}
	for _, member := range c.Members() {
		if member.ID != c.options.Self {
			c.options.Send(member.ID, env.ClassRequest, m.AppendTo(nil))
		}
	}
}

// receiveFullCache reports whether msg is a MsgCacheFull, and if so handles it.
func (c *Cluster) receiveFullCache(from ring.NodeID, msg []byte) bool {
	if len(msg) == 0 || env.Kind(msg[0]) != env.MsgCacheFull {
		return false
	}
	m, err := env.DecodeMessage(msg)
	_, isMember := c.placement().Member(from)
	if err == nil && isMember && m.Cluster == (checkpointNode{c}).mark() {
		until := time.Since(c.born) + cacheFullLifetime
		c.full.until.Store(from, until)
		c.full.anyUntil.Store(int64(until))
	}
	return true
}

// isAnyCacheFull is cheap enough to precede every request.
func (c *Cluster) isAnyCacheFull() bool {
	until := time.Duration(c.full.anyUntil.Load())
	return until != 0 && time.Since(c.born) < until || c.node.isCacheFull()
}

func (c *Cluster) isCacheFullAt(id ring.NodeID) bool {
	if id == c.options.Self {
		return c.node.isCacheFull()
	}
	until, ok := c.full.until.Load(id)
	return ok && time.Since(c.born) < until.(time.Duration)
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
