package core

import (
	"kvd/replication/ring"
	"kvd/replication/wire"
	"slices"
)

// A cluster member gives a write of a cache bucket its default TTL before a replication mode sees
// it. A forwarded request is decoded again, and gets the TTL at its partition leader.

// parsedCaches are the cache buckets of a topology.
type parsedCaches struct {
	topology *ring.Topology
	buckets  ring.CacheBuckets
}

// of returns the cache buckets of t. It parses the settings only if t differs from the last call.
func (p *parsedCaches) of(t *ring.Topology) ring.CacheBuckets {
	if t != p.topology {
		*p = parsedCaches{topology: t, buckets: t.Settings.Caches()}
	}
	return p.buckets
}

// Caches returns the cache buckets. It takes no lock, because it may precede every write.
func (c *Core) Caches() ring.CacheBuckets {
	t := c.Env.PublishedTopology()
	parsed := c.publishedCaches.Load()
	if parsed == nil || parsed.topology != t {
		parsed = &parsedCaches{t, t.Settings.Caches()}
		c.publishedCaches.Store(parsed)
	}
	return parsed.buckets
}

// CacheWriters returns the members that store a request's keys, if the request may add keys to a
// cache bucket, and otherwise nil. The request is delayed while one of their caches is full; see
// FullCaches. It is safe for concurrent use.
func (c *Core) CacheWriters(req []byte) []ring.NodeID {
	op, err := wire.DecodeOp(req)
	if err != nil || !op.Changes() {
		return nil
	}
	caches := c.Caches()
	_, isCached := caches.Of(op.Key)
	// op is a private copy, so only the result of applyDefaultTTL matters. The writes of an
	// invocation are not known in advance.
	if !applyDefaultTTL(caches, &op) && (op.Kind != wire.KindInvoke || !isCached) {
		return nil
	}

	place := c.Env.Replica.Placement()
	if op.Txn == nil {
		return place.Writers(ring.PartitionOf(op.Key))
	}
	var writers []ring.NodeID
	for i := range op.Txn.Writes {
		for _, id := range place.Writers(ring.PartitionOf(op.Txn.Writes[i].Key)) {
			if !slices.Contains(writers, id) {
				writers = append(writers, id)
			}
		}
	}
	return writers
}

// applyDefaultTTL gives the puts of op that have no expiry the TTL of their bucket. It reports
// whether op puts a key of a cache bucket. Clients do not see that TTL.
func applyDefaultTTL(caches ring.CacheBuckets, op *wire.Op) (addsToCache bool) {
	switch {
	case len(caches) == 0: // no bucket has a default TTL
	case op.Kind == wire.KindTransact:
		for i := range op.Txn.Writes {
			w := &op.Txn.Writes[i]
			c, isCached := caches.Of(w.Key)
			if !isCached || w.Delete {
				continue
			}
			addsToCache = true
			if !w.Ends() {
				w.TTL = uint64(c.TTL.Milliseconds())
				w.HidesExpiry = c.TTL > 0
			}
		}

	case op.Kind == wire.KindWrite && !op.Tombstone,
		op.Kind == wire.KindChange && op.Make.Do != wire.DoDelete:
		var c ring.Cache
		c, addsToCache = caches.Of(op.Key)
		if addsToCache && !op.Ends() {
			op.TTL = uint64(c.TTL.Milliseconds())
			op.HasDefaultTTL = true
			op.HidesExpiry = c.TTL > 0
		}
	}

	return addsToCache
}
