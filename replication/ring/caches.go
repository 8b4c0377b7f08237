package ring

import (
	"errors"
	"fmt"
	"time"

	"kvd/lsm/shellword"
	"kvd/replication/version"
)

// cachePrefix is followed by the name of a bucket in the name of a setting.
const cachePrefix = "cache."

const (
	minCacheTTL   = time.Second
	maxCacheTTL   = 3650 * 24 * time.Hour
	minCacheBytes = 1_000_000
	maxCaches     = 16
)

// Cache holds the settings of a cache bucket, whose keys a node may evict before they expire.
//
// A cache bucket must be linearizable, for two reasons. Only a linearizable bucket can make an
// eviction conditional on the version of the key. And only a linearizable bucket guarantees that a
// value is never read again after it has been deleted or overwritten.
type Cache struct {
	// TTL is given to writes without an expiry. If it is 0, they never expire and are not evicted.
	TTL time.Duration
	// Bytes is the size of the bucket's keys and values on each node above which keys are evicted.
	// Keys that cannot be evicted may exceed it. If it is 0, only a lack of disk space causes
	// evictions.
	Bytes int64
}

// CacheBuckets are the settings of the cache buckets, by name.
type CacheBuckets map[string]Cache

// CacheSetting returns the name of the setting that makes a bucket a cache. Its value is the result
// of [Cache.String].
func CacheSetting(bucket string) string { return cachePrefix + bucket }

const cacheFormat = "ttl=%s size=%d"

// String returns the value of the bucket's setting.
func (c Cache) String() string { return fmt.Sprintf(cacheFormat, c.TTL, c.Bytes) }

// Check returns an error if a setting is out of range.
func (c Cache) Check() error {
	switch {
	case c.TTL != 0 && (c.TTL < minCacheTTL || c.TTL > maxCacheTTL):
		return errors.New("the default TTL of a cache must be between 1s and 3650d")
	case c.Bytes != 0 && c.Bytes < minCacheBytes:
		return errors.New("the size of a cache must be at least 1MB")
	}
	return nil
}

func parseCache(value string) (c Cache, err error) {
	var ttl string
	if _, err = fmt.Sscanf(value, cacheFormat, &ttl, &c.Bytes); err == nil {
		c.TTL, err = time.ParseDuration(ttl)
	}
	if err != nil || c.String() != value {
		return Cache{}, fmt.Errorf("must have the form %q", Cache{TTL: time.Hour})
	}
	return c, c.Check()
}

// Caches returns the cache buckets, or nil if there is none.
func (s Settings) Caches() CacheBuckets { return ofBuckets(s, cachePrefix, parseCache) }

// Of returns the settings that apply to a key. None apply to a [Companion] key, which holds
// auxiliary data of another key and must live as long as that key.
func (all CacheBuckets) Of(key []byte) (c Cache, isCached bool) {
	if len(all) == 0 {
		return Cache{}, false
	}
	c, isCached = all[string(BucketOf(key))]
	if !isCached || IsCompanion(key) {
		return Cache{}, false
	}
	return c, true
}

// checkCache validates the setting of a cache bucket.
func (t *Topology) checkCache(bucket, value string) error {
	if err := checkSettingBucket("a cache", bucket); err != nil {
		return err
	}
	// The rule must be steady, which means that no change of the bucket's policy is pending.
	if t.Rules().Rule(bucket) != Steady(version.Linearizable) {
		return fmt.Errorf("a cache bucket must be linearizable; first run: kvd bucket set %s "+
			"linearizable", shellword.Quote(bucket))
	}
	_, err := parseCache(value)
	return err
}
