package ring

import (
	"fmt"
	"strings"
)

// Some [Settings] belong to one bucket. The name of such a setting is a prefix for its kind,
// followed by the name of the bucket, as in "feed.orders". The kinds are change feeds (feeds.go),
// caches (caches.go) and sloppy quorums (sloppy.go).

const maxSettingBucketBytes = 256

// isBucketSetting reports whether name is that of a [FeedSetting] or a [CacheSetting].
func isBucketSetting(name string) bool {
	return strings.HasPrefix(name, feedPrefix) || strings.HasPrefix(name, cachePrefix)
}

// ChangesOnlyBucketSettings reports whether c changes the settings of buckets or
// [VersionsAbove], and does nothing else. Those are the only settings of a standalone node.
func (c *Change) ChangesOnlyBucketSettings() bool {
	for name := range c.Settings {
		if !isBucketSetting(name) && name != VersionsAbove {
			return false
		}
	}
	return c.Do == Configure && len(c.Settings) > 0
}

// checkSettingBucket validates the name of a bucket that is to have the given feature.
func checkSettingBucket(feature, bucket string) error {
	if bucket == "" || len(bucket) > maxSettingBucketBytes {
		return fmt.Errorf("%s needs a bucket name of 1 to %d bytes", feature, maxSettingBucketBytes)
	}
	return CheckBucket(bucket)
}

// ofBuckets returns the valid settings with a prefix by bucket, or nil if there is none.
func ofBuckets[T any](s Settings, prefix string, parse func(string) (T, error)) map[string]T {
	var all map[string]T
	for name, text := range s {
		bucket, hasPrefix := strings.CutPrefix(name, prefix)
		if !hasPrefix {
			continue
		}
		value, err := parse(text)
		if err != nil {
			continue
		}
		if all == nil {
			all = make(map[string]T)
		}
		all[bucket] = value
	}

	return all
}
