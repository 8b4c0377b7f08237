package client

import (
	"maps"
	"sync/atomic"
	"time"

	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// routingTable is what a ClusterClient knows about the cluster. A published table and its maps are
// immutable, so requests read them without a lock. A change publishes a modified copy.
type routingTable struct {
	ring     *wire.Ring             // nil until it has been fetched
	ringAt   time.Duration          // when it arrived, since ClusterClient.born
	ids      map[uint32]ring.NodeID // members of ring, by node number
	rules    ring.Rules             // bucket rules of ring
	stale    bool                   // ring may be out of date: see markStale
	conns    map[string]*nodeConn
	failed   map[string]bool  // addresses that are tried last: see markFailed
	feedAddr string           // tried first by watchers, if set: see moveWatchers
	spare    string           // the address that responded when others did not
	slow     verdict.Evidence // the slow node, if any; see slownode.go
}

// verdict ranks the node at an address as healthy, slow or silent, which is the order in which
// nodes are tried. A node that is marked as failed but still connected counts as slow, not as
// silent. The reason is that the mark is cleared by a background probe, which succeeds only if the
// node reaches a quorum. The last running node of a cluster thus keeps its mark, but must still be
// tried before the dead ones.
func (t *routingTable) verdict(addr string) verdict.Verdict {
	conn := t.conns[addr]
	v := t.slow.Of(addr, conn != nil && conn.failover != nil && conn.failover.IsSuspect())
	switch {
	case !t.failed[addr]:
		return v
	case conn.isConnected():
		return max(v, verdict.Slow)
	}
	return verdict.Silent
}

// isAvoided reports whether an address is tried after the healthy ones.
func (t *routingTable) isAvoided(addr string) bool { return t.verdict(addr) != verdict.Healthy }

// table returns the current routing table.
func (c *ClusterClient) table() *routingTable { return c.routing.Load() }

// update publishes a copy of the routing table that change has modified. change must replace a map
// instead of modifying it.
func (c *ClusterClient) update(change func(t *routingTable)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.updateLocked(change)
}

func (c *ClusterClient) updateLocked(change func(t *routingTable)) {
	t := *c.table()
	change(&t)
	c.routing.Store(&t)
}

// setRing installs a ring that the node at addr has sent.
func (t *routingTable) setRing(r *wire.Ring, addr string, now time.Duration) {
	t.ring = r
	t.ringAt = now
	t.stale = false
	t.spare = addr
	// Ignore a parse error: a program that embeds the nodes may have its own rules.
	t.rules, _ = ring.ParseRules(r.Buckets)
	t.ids = make(map[uint32]ring.NodeID, len(r.Members))
	for i := range r.Members {
		id := r.Members[i].ID
		t.ids[id.Number()] = id
	}
}

// withEntry returns a copy of m in which addr has the value v.
func withEntry[V any](m map[string]V, addr string, v V) map[string]V {
	next := make(map[string]V, len(m)+1)
	maps.Copy(next, m)
	next[addr] = v
	return next
}

// withoutEntry returns a copy of m without addr.
func withoutEntry[V any](m map[string]V, addr string) map[string]V {
	next := maps.Clone(m)
	delete(next, addr)
	return next
}

// leaderTable holds the node number of each partition's last known leader. It is separate from the
// routingTable because its entries change one at a time. It is safe for concurrent use.
type leaderTable [ring.Partitions]atomic.Uint64

// leaderKnown distinguishes the node number 0 from an unknown leader.
const leaderKnown = 1 << 32

func (l *leaderTable) get(part ring.Partition) (node uint32, isKnown bool) {
	entry := l[part].Load()
	return uint32(entry), entry != 0
}

func (l *leaderTable) set(part ring.Partition, node uint32) {
	// Leaders rarely change, and a store would invalidate the cache line on all other cores.
	if entry := leaderKnown | uint64(node); l[part].Load() != entry {
		l[part].Store(entry)
	}
}
