package redis

import (
	"bytes"
	"math"

	"kvd/cmd/kvd/internal/frontend"
)

// renewDefaultTTL rewrites the key of a command that has changed nothing, where that matters in a
// cache bucket. Such a bucket may give a default TTL to keys that are written without an expiry.
// That TTL starts again with each write, and a read reports the key as having no expiry. The
// parameter store is the transaction of the batch. These commands need the write:
//
//   - SADD and ZADD: applications keep the keys of related cache entries in a set, called a tag. An
//     application that stores an entry again also adds it to its tag again. That changes no member,
//     but the tag must live as long as the entry.
//   - PERSIST and GETEX PERSIST: the key may still have a default TTL from earlier settings of the
//     cache, and only a write removes it.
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
