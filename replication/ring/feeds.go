package ring

import (
	"errors"
	"time"
)

// feedPrefix is followed by the name of a bucket in the name of a setting.
const feedPrefix = "feed."

const (
	minFeedRetention = time.Minute
	maxFeedRetention = 30 * 24 * time.Hour
	maxFeeds         = 32
)

// FeedSetting returns the name of the setting that turns on the change feed of a bucket. Its value
// is how long changes are retained, in the syntax of time.ParseDuration.
func FeedSetting(bucket string) string { return feedPrefix + bucket }

// Feeds returns the retention of each bucket that has a change feed, or nil if there is none.
func (s Settings) Feeds() map[string]time.Duration {
	return ofBuckets(s, feedPrefix, time.ParseDuration)
}

// checkFeed validates the setting of a bucket's change feed.
func checkFeed(bucket, value string) error {
	if err := checkSettingBucket("a change feed", bucket); err != nil {
		return err
	}
	retention, err := time.ParseDuration(value)
	if err != nil || retention < minFeedRetention || retention > maxFeedRetention {
		return errors.New("the retention must be a duration between 1m and 720h (30 days)")
	}
	return nil
}
