package standalone

import (
	"errors"
	"time"

	"kvd/replication/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// The keys of cache buckets are versioned, so every write of one passes writeBatch.write in an
// ordered commit. That is where it gets the default TTL, and where it is delayed.

// Caches returns the cache buckets. The caller must not modify them.
func (s *Store) Caches() ring.CacheBuckets { return s.conversion.cacheBuckets() }

func (conv *conversion) cacheBuckets() ring.CacheBuckets {
	if caches := conv.caches.Load(); caches != nil {
		return *caches
	}
	return nil
}

func (s *Store) hidesDefaultTTL() bool { return s.Level() >= ring.LRUCaches }

// applyDefaultTTL is called for each put of a versioned key, and may set the expiry time of next.
// It returns the object that the put replaces, as far as that is known.
func (b *writeBatch) applyDefaultTTL(key []byte, old *version.Object,
	next *version.Sibling) *version.Object {
	c, isCached := b.conv.cacheBuckets().Of(key)
	b.addsToCache = b.addsToCache || isCached
	if next.Expires != 0 || c.TTL == 0 {
		return old
	}
	next.Expires = uint64(time.Now().Add(c.TTL).UnixMilli())
	next.HidesExpiry = b.store.hidesDefaultTTL()
	if len(old.Siblings) > 0 {
		return old
	}
	// A write without an expiry is blind. It would leave an outdated entry in the expiry index for
	// as long as the default TTL. After an error, the sweep removes that entry later.
	stored, _ := b.store.Object(key)
	return new(stored)
}

// admitToCache returns the expiry time of a put. A transaction needs the default before its commit,
// because it reads its own writes.
func (t *Txn) admitToCache(key []byte, expires int64) (at int64, isHidden bool) {
	c, isCached := t.s.Caches().Of(key)
	if isCached && t.noWait && t.s.isCacheFull() {
		t.Fail(ErrWouldBlock)
	}
	if expires == 0 && c.TTL > 0 {
		return t.now + c.TTL.Milliseconds(), t.s.hidesDefaultTTL()
	}
	return expires, false
}

// Caches returns the cache buckets. The caller must not modify them.
func (t *Txn) Caches() ring.CacheBuckets { return t.s.Caches() }

// errCacheFull aborts the first attempt of a commit that has to wait for eviction.
var errCacheFull = errors.New("the write must wait for eviction")

// DecodeRecord decodes the object of a versioned key, even if its value has expired.
func DecodeRecord(key, object []byte) (cas.Record, error) {
	o, err := decodeValues(object, key)
	return recordAt(&o, 0), err
}
