package ring

import (
	"bytes"
	"errors"
	"fmt"

	"kvd/lsm/kv"
)

// In a sloppy quorum, a fallback replica counts toward the consistency level in place of an owner
// that is down. Requests then succeed while most owners are down, but a read can miss an
// acknowledged write. The settings in this file make that the default of a bucket.
const (
	// SloppyAll is the name of the setting for all keys, including those outside any bucket.
	SloppyAll = "sloppy"
	// SloppyOn is the only value of these settings.
	SloppyOn = "on"

	sloppyPrefix     = SloppyAll + "." // followed by the name of a bucket
	maxSloppyBuckets = 16
)

// SloppySetting returns the name of the setting that makes sloppy quorums the default of a bucket.
func SloppySetting(bucket string) string { return sloppyPrefix + bucket }

// SloppyBuckets are the buckets whose requests use a sloppy quorum by default.
type SloppyBuckets struct {
	All   bool
	Named map[string]bool // nil if there is none
}

// Sloppy returns the buckets that are sloppy by default.
func (s Settings) Sloppy() SloppyBuckets {
	parse := func(value string) (bool, error) { return true, checkSloppy(value) }
	return SloppyBuckets{All: s[SloppyAll] == SloppyOn, Named: ofBuckets(s, sloppyPrefix, parse)}
}

// SloppyByDefault is like [Settings.Sloppy], except in a cluster that is being upgraded from
// version 1.2 or may return to it. There all buckets are sloppy, as in that version.
func (t *Topology) SloppyByDefault() SloppyBuckets {
	if !HasNewFeatures(t.Level) {
		return SloppyBuckets{All: true}
	}
	return t.Settings.Sloppy()
}

// Has reports whether a key is in a sloppy bucket.
func (b SloppyBuckets) Has(key []byte) bool {
	return b.All || (len(b.Named) > 0 && b.Named[string(BucketOf(key))])
}

// HasRange reports whether all keys in [lower, upper) are in sloppy buckets. An empty upper bound
// is open. Between any two buckets lie keys of other buckets, so unless all are sloppy, the range
// must be within one.
func (b SloppyBuckets) HasRange(lower, upper []byte) bool {
	if !b.Has(lower) || b.All {
		return b.All
	}
	end := kv.AppendPrefixEnd(nil, lower[:len(BucketOf(lower))+1])
	return len(upper) > 0 && bytes.Compare(upper, end) <= 0
}

func checkSloppy(value string) error {
	if value != SloppyOn {
		return fmt.Errorf("must be %q, or empty for the default", SloppyOn)
	}
	return nil
}

// checkSloppyBucket validates the setting of one bucket.
func (t *Topology) checkSloppyBucket(bucket, value string) error {
	if err := checkSettingBucket("a sloppy quorum", bucket); err != nil {
		return err
	}
	if involvesLinearizable(t.Rules().Rule(bucket)) {
		return errors.New("a linearizable bucket always needs a majority of the owners")
	}
	return checkSloppy(value)
}
