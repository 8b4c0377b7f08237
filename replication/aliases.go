package replication

import (
	"time"

	"kvd/replication/internal/gossip"
	"kvd/replication/internal/stats"
)

// The names in this file are part of this package's API, and are implemented in its internal
// packages.

type (
	// Membership is the gossip-based failure detector of a node.
	Membership = gossip.Membership
	// Verdict is the liveness state of a member, as seen by this node.
	Verdict = gossip.Verdict
)

// The liveness states.
const (
	Alive   = gossip.Alive
	Suspect = gossip.Suspect // silent for longer than usual
	Down    = gossip.Down    // confirmed by another member; no requests are sent to it
)

type (
	// DurationHistogram is a histogram of durations whose bucket bounds are powers of two.
	DurationHistogram = stats.DurationHistogram
	// OpMetrics are the statistics of one kind of request since the node was created.
	OpMetrics = stats.OpMetrics
	// RequestTimes is a latency histogram of requests. It subdivides the buckets of [BucketBound].
	RequestTimes = stats.RequestTimes
	// KeyFigures lists the hot keys and large keys among the requests to a node.
	KeyFigures = stats.KeyFigures
	// HotKey is a key that received at least 2% of the requests in the last one to two minutes.
	HotKey = stats.HotKey
	// LargeKey is a key whose value was large when it was last accessed, within the past hour.
	LargeKey = stats.LargeKey
	// KeyText is the JSON form of a key: text if possible, and otherwise base64.
	KeyText = stats.KeyText
)

// DurationBuckets is the number of buckets of a DurationHistogram.
const DurationBuckets = stats.DurationBuckets

// BucketBound returns the upper bound of bucket i: 1 µs, 2 µs, 4 µs and so on to 16.8 s. The last
// bucket has no bound; 0 is returned for it.
func BucketBound(i int) time.Duration { return stats.BucketBound(i) }
