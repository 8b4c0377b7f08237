package redis

import (
	"math"

	"kvd/cmd/kvd/internal/frontend"
)

// cacheTxn is a transaction that knows the cache buckets.
type cacheTxn interface {
	HasDefaultTTL(key []byte) bool
}

// renewDefaultTTL makes a SADD or ZADD that has changed nothing count as a write in a cache. An
// application that stores an entry again also adds it to its tag again, and the tag must then live
// as long as the entry. store is the transaction that c uses, without any wrapper.
func (c *call) renewDefaultTTL(store frontend.Txn) {
	if c.name != "sadd" && c.name != "zadd" {
		return
	}
	if t, ok := store.(cacheTxn); !ok || !t.HasDefaultTTL(c.prefix) {
		return
	}
	const uncommitted = math.MaxUint64
	key := c.key(c.args[1])
	if h := c.Has(key); h.Version != 0 && h.Version != uncommitted && h.Expires == 0 {
		c.Put(key, c.Metered.Get(key).Value, 0)
	}
}
