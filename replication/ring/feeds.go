package ring

import (
	"errors"
	"fmt"
	"strings"
	"time"
)

// feedPrefix is followed by the name of a bucket in the name of a setting.
const feedPrefix = "feed."

const (
	minFeedRetention = time.Minute
	maxFeedRetention = 30 * 24 * time.Hour
	maxFeeds         = 32
	maxFeedNameBytes = 256
)

// FeedSetting returns the name of the setting that turns on the change feed of a bucket. Its value
// is how long changes are retained, in the syntax of time.ParseDuration.
func FeedSetting(bucket string) string { return feedPrefix + bucket }

// Feeds returns the retention of each bucket that has a change feed, or nil if there is none.
func (s Settings) Feeds() map[string]time.Duration {
	var feeds map[string]time.Duration
	for name, value := range s {
		bucket, isFeed := strings.CutPrefix(name, feedPrefix)
		retention, err := time.ParseDuration(value)
		if !isFeed || err != nil {
			continue
		}
		if feeds == nil {
			feeds = make(map[string]time.Duration)
		}
		feeds[bucket] = retention
	}
	return feeds
}

// ChangesOnlyFeeds reports whether c turns change feeds on or off, and does nothing else. Those are
// the only settings of a standalone node.
func (c *Change) ChangesOnlyFeeds() bool {
	for name := range c.Settings {
		if !strings.HasPrefix(name, feedPrefix) {
			return false
		}
	}
	return c.Do == Configure && len(c.Settings) > 0
}

// checkFeed validates the setting of a bucket's change feed.
func checkFeed(bucket, value string) error {
	if bucket == "" || len(bucket) > maxFeedNameBytes {
		return fmt.Errorf("a change feed needs a bucket name of 1 to %d bytes", maxFeedNameBytes)
	}
	if err := CheckBucket(bucket); err != nil {
		return err
	}
	retention, err := time.ParseDuration(value)
	if err != nil || retention < minFeedRetention || retention > maxFeedRetention {
		return errors.New("the retention must be a duration between 1m and 720h (30 days)")
	}
	return nil
}
