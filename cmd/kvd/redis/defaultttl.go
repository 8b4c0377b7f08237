package redis

import (
	"bytes"
	"math"

	"kvd/cmd/kvd/internal/frontend"
)

// renewDefaultTTL makes some commands that have changed nothing count as writes in a cache. store
// is the transaction of the batch.
//
// An application that stores an entry again also adds it to its tag again, and the tag must then
// live as long as the entry. PERSIST also removes a default TTL that the cache no longer has.
func (c *call) renewDefaultTTL(store frontend.Txn) {
	persists := c.name == "persist" ||
		(c.name == "getex" && len(c.args) > 2 && bytes.EqualFold(c.args[2], []byte("persist")))
	if !persists && c.name != "sadd" && c.name != "zadd" {
		return
	}
	cache, isCached := frontend.CacheOf(store, c.prefix)
	if !isCached || (cache.TTL == 0 && !persists) {
		return
	}
	const uncommitted = math.MaxUint64
	key := c.key(c.args[1])
	if h := c.Has(key); h.Version != 0 && h.Version != uncommitted && h.Expires == 0 {
		c.Put(key, c.Metered.Get(key).Value, 0)
	}
}
