package frontend

import "kvd/replication/ring"

// CacheOf returns the settings of the cache bucket that contains key, if t knows of one. A key of a
// cache may have an expiry time that t does not report, and that only a write replaces.
func CacheOf(t Txn, key []byte) (c ring.Cache, isCached bool) {
	if t, ok := t.(interface{ Caches() ring.CacheBuckets }); ok {
		return t.Caches().Of(key)
	}
	if m, ok := t.(*Metered); ok {
		return CacheOf(m.Txn, key)
	}
	return ring.Cache{}, false
}
