package replication

import (
	"math/bits"
	"sync/atomic"
	"time"

	"kvd/replication/wire"
)

// DurationBuckets is the number of buckets of a DurationHistogram.
const DurationBuckets = 25

// BucketBound returns the upper bound of bucket i: 1 µs, 2 µs, 4 µs and so on to 16.8 s. The last
// bucket has no bound; 0 is returned for it.
func BucketBound(i int) time.Duration {
	if i == DurationBuckets-1 {
		return 0
	}
	return time.Microsecond << i
}

// DurationHistogram is a histogram of durations whose bucket bounds are powers of two.
type DurationHistogram struct {
	Buckets [DurationBuckets]uint64 // not cumulative
	Sum     time.Duration
}

// Count returns the number of durations.
func (h *DurationHistogram) Count() (n uint64) {
	for _, b := range h.Buckets {
		n += b
	}
	return n
}

// OpMetrics are the statistics of one kind of request since the node was created.
type OpMetrics struct {
	Kind     wire.Kind
	OK       uint64 // succeeded, including a Get that found no value
	Failed   uint64 // returned an error
	Duration DurationHistogram
}

// Metrics are a node's counters since it was created. They are not read atomically, so a request in
// flight may be included in only some of them.
type Metrics struct {
	Ops       []OpMetrics // by Kind, ascending
	Malformed uint64      // requests that could not be decoded
	Refused   uint64      // requests rejected while draining
	Draining  bool
	Expired   uint64 // objects with expired values purged (standalone node only)
}

// Counters are the live form of OpMetrics.
type Counters struct {
	ok, failed atomic.Uint64
	nanos      atomic.Int64
	buckets    [DurationBuckets][bucketParts]atomic.Uint64
}

// bucketParts are counted apart within each bucket: for pace.go a bucket is too wide.
const bucketParts = 4

func (c *Counters) Record(took time.Duration, ok bool) {
	if ok {
		c.ok.Add(1)
	} else {
		c.failed.Add(1)
	}
	c.nanos.Add(int64(took))
	c.buckets[bucketOf(took)][partOf(took)].Add(1)
}

// bucketOf returns the first bucket whose bound is at or above d.
func bucketOf(d time.Duration) int {
	if d <= time.Microsecond {
		return 0
	}
	return min(bits.Len64(uint64((d-1)/time.Microsecond)), DurationBuckets-1)
}

// partOf returns the part of its bucket that d is in.
func partOf(d time.Duration) int {
	micros := uint64(max(d-1, 0) / time.Microsecond)
	return int(micros*2*bucketParts>>bits.Len64(micros)) % bucketParts
}

// RequestTimes returns the combined latency histogram of the given kinds of requests.
func (n *Node) RequestTimes(kinds ...wire.Kind) (t RequestTimes) {
	for _, k := range kinds {
		n.ops[k].AddTo(&t)
	}
	return t
}

// AddTo adds the latencies of all recorded requests to t.
func (c *Counters) AddTo(t *RequestTimes) {
	for i := range t {
		t[i] += c.buckets[i/bucketParts][i%bucketParts].Load()
	}
}

// IndexOf returns the element of a RequestTimes that counts requests of duration d.
func IndexOf(d time.Duration) int { return bucketOf(d)*bucketParts + partOf(d) }

func (c *Counters) Snapshot(k wire.Kind) OpMetrics {
	m := OpMetrics{Kind: k, OK: c.ok.Load(), Failed: c.failed.Load()}
	m.Duration.Sum = time.Duration(c.nanos.Load())
	for i := range c.buckets {
		for part := range c.buckets[i] {
			m.Duration.Buckets[i] += c.buckets[i][part].Load()
		}
	}
	return m
}
