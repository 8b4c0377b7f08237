package frontend

import "kvd/replication/ring"

// CacheOf returns the settings of the cache bucket that contains key, if t knows of one. A cache
// bucket evicts keys, and may give a default TTL to those that are written without an expiry. t
// does not report that TTL, and only another write of the key replaces it.
func CacheOf(t Txn, key []byte) (c ring.Cache, isCached bool) {
	if t, ok := t.(interface{ Caches() ring.CacheBuckets }); ok {
		return t.Caches().Of(key)
	}
	if m, ok := t.(*Metered); ok {
		return CacheOf(m.Txn, key)
	}
	return ring.Cache{}, false
}
