package stats

import (
	"math"
	"math/bits"
	"sync/atomic"
	"time"

	"kvd/replication/wire"
)

// DurationBuckets is the number of buckets of a DurationHistogram.
const DurationBuckets = 25

// BucketBound returns the upper bound of bucket i: 1 µs, 2 µs, 4 µs and so on up to 2^23 µs, which
// is 8.39 s. The last bucket holds all longer durations and has no bound; 0 is returned for it.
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

// Counters accumulate the statistics of one kind of request. The zero value is ready to use.
type Counters struct {
	ok, failed atomic.Uint64
	nanos      atomic.Int64
	buckets    [DurationBuckets][bucketParts]atomic.Uint64
}

// bucketParts is the number of linear subdivisions of each bucket. A power-of-two bucket is too
// coarse for the latency comparisons of the background scheduler.
const bucketParts = 4

// Record counts one completed request.
func (c *Counters) Record(took time.Duration, ok bool) { c.RecordEach(1, took, ok) }

// RecordEach counts n requests that have completed together.
func (c *Counters) RecordEach(n int, took time.Duration, ok bool) {
	if ok {
		c.ok.Add(uint64(n))
	} else {
		c.failed.Add(uint64(n))
	}
	c.nanos.Add(int64(n) * int64(took))
	c.buckets[bucketOf(took)][partOf(took)].Add(uint64(n))
}

// bucketOf returns the first bucket whose bound is at or above d.
func bucketOf(d time.Duration) int {
	if d <= time.Microsecond {
		return 0
	}
	return min(bits.Len64(uint64((d-1)/time.Microsecond)), DurationBuckets-1)
}

// partOf returns the part of its bucket that d is in. That is the value of the two bits that follow
// the leading 1 of d in microseconds. For example, 21 µs is in the bucket from 16 to 32 µs, and in
// its part 1, which extends from 20 to 24 µs.
func partOf(d time.Duration) int {
	micros := uint64(max(d-1, 0) / time.Microsecond)
	return int(micros*2*bucketParts>>bits.Len64(micros)) % bucketParts
}

// AddTo adds the latencies of all recorded requests to t.
func (c *Counters) AddTo(t *RequestTimes) {
	for i := range t {
		t[i] += c.buckets[i/bucketParts][i%bucketParts].Load()
	}
}

// Snapshot returns the current counts, labeled with the request kind k.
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

// RequestTimes is a latency histogram of requests. It subdivides the buckets of [BucketBound].
type RequestTimes [DurationBuckets * bucketParts]uint64

// Since returns the difference between t and an earlier histogram.
func (t RequestTimes) Since(earlier *RequestTimes) RequestTimes {
	for i := range t {
		t[i] -= earlier[i]
	}
	return t
}

func (t *RequestTimes) sum() (n uint64) {
	for i := range t {
		n += t[i]
	}
	return n
}

// Slowest returns the latency, in nanoseconds, that the given fraction of requests exceeded: 0.01
// gives p99. It interpolates linearly within a bucket.
func (t *RequestTimes) Slowest(fraction float64) float64 {
	left := fraction * float64(t.sum()) // requests to pass, starting from the slowest
	for i := len(t) - 1; i >= 0; i-- {
		here := float64(t[i])
		if here > left {
			bucket := i / bucketParts
			part := i % bucketParts
			bound := float64(time.Microsecond) * math.Exp2(float64(bucket-1)) // the lower one
			return bound * (1 + (float64(part+1)-left/here)/bucketParts)
		}
		left -= here
	}
	return 0
}
