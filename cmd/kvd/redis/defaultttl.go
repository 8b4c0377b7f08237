package redis

import (
	"bytes"
	"math"

	"kvd/cmd/kvd/internal/frontend"
)

// renewDefaultTTL rewrites the key of a command that has changed nothing, where that matters in a
// cache. A cache may give keys without an expiry a default TTL, which starts again with each write.
// store is the transaction of the batch.
//
//   - SADD and ZADD: applications keep the keys of related entries in a set, called a tag. One that
//     stores an entry again also adds it to its tag again, and the tag must then live as long as
//     the entry.
//   - PERSIST: it also removes a default TTL that the cache no longer has.
func (c *call) renewDefaultTTL(store frontend.Txn) {
	hasPersistOption := c.name == "getex" && len(c.args) > 2 &&
		bytes.EqualFold(c.args[2], []byte("persist"))
	persists := c.name == "persist" || hasPersistOption
	if !persists && c.name != "sadd" && c.name != "zadd" {
		return
	}

	cache, isCached := frontend.CacheOf(store, c.prefix)
	if !isCached || (cache.TTL == 0 && !persists) {
		return
	}

	const uncommitted = math.MaxUint64 // the version of a key that this transaction has written
	key := c.key(c.args[1])
	if h := c.Has(key); h.Version != 0 && h.Version != uncommitted && h.Expires == 0 {
		c.Put(key, c.Metered.Get(key).Value, 0)
	}
}
