package bench

import (
	"cmp"
	"math"
	"sync"

	"github.com/HdrHistogram/hdrhistogram-go"
)

const (
	maxLatency = int64(3600e9) // ns; histograms clamp longer latencies to this

	maxBufferedSamples = 128        // samples that a worker buffers before it merges them
	maxSampleAge       = int64(1e8) // ns after which it merges a partial buffer

	// maxIntervals bounds the length of the time series. When it is reached, adjacent intervals are
	// merged and the interval width doubles.
	maxIntervals = 1024
)

// sample is one successful operation.
type sample struct {
	end, took int64 // ns; end is since the phase began
	entries   int
	bytes     int
	kind      Kind
	missing   bool
}

// tally aggregates all operations of one kind.
type tally struct {
	took                          *hdrhistogram.Histogram // ns
	ops, failed, missing, entries uint64
	bytes                         uint64
	sum, max                      int64 // ns
}

// interval aggregates the operations that completed in one interval of the time series.
type interval struct {
	took        *hdrhistogram.Histogram // ns, 2 digits
	ops, failed uint64
	max         int64
}

// recorder collects the samples of all workers. It is safe for concurrent use, and workers take its
// lock only once per maxBufferedSamples operations. Separate histograms for each worker and kind
// would be no faster (10 ns per sample), and would need 220 KB each and a merge every second.
//
// In an open loop, a dispatcher starts operations on a schedule (runner.go), and late holds how
// late it woke up. first is the error of the first operation that failed.
type recorder struct {
	mu     sync.Mutex
	kinds  [kindCount]tally
	series []*interval
	width  int64 // ns per interval
	late   *hdrhistogram.Histogram
	first  error
}

func (r *recorder) reset() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.kinds = [kindCount]tally{}
	r.series = nil
	r.width = 1e9
	r.late = nil
	r.first = nil
}

func (r *recorder) merge(samples []sample) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for i := range samples {
		s := &samples[i]
		took := min(max(s.took, 1), maxLatency)
		k := r.kindLocked(s.kind)
		k.ops++
		k.entries += uint64(s.entries)
		k.bytes += uint64(s.bytes)
		k.sum += s.took
		k.max = max(k.max, s.took)
		if s.missing {
			k.missing++
		}

		_ = k.took.RecordValue(took) // cannot fail here or below: took is clamped
		v := r.intervalLocked(s.end)
		v.ops++
		v.max = max(v.max, s.took)
		_ = v.took.RecordValue(took)
	}
}

func (r *recorder) kindLocked(kind Kind) *tally {
	k := &r.kinds[kind]
	if k.took == nil {
		k.took = hdrhistogram.New(1, maxLatency, 3)
	}
	return k
}

func (r *recorder) intervalLocked(end int64) *interval {
	r.width = cmp.Or(r.width, 1e9)
	for end/r.width >= maxIntervals {
		r.halveLocked()
	}
	i := int(end / r.width)
	for len(r.series) <= i {
		r.series = append(r.series, &interval{took: hdrhistogram.New(1, maxLatency, 2)})
	}
	return r.series[i]
}

// halveLocked merges each pair of adjacent intervals and doubles the width.
func (r *recorder) halveLocked() {
	half := r.series[:0]
	for i := 0; i < len(r.series); i += 2 {
		a := r.series[i]
		if i+1 < len(r.series) {
			a.add(r.series[i+1])
		}
		half = append(half, a)
	}
	clear(r.series[len(half):])
	r.series = half
	r.width = 2 * r.width
}

func (v *interval) add(o *interval) {
	v.took.Merge(o.took)
	v.ops += o.ops
	v.failed += o.failed
	v.max = max(v.max, o.max)
}

// failed counts an operation that returned an error. Its duration is excluded from the latencies.
func (r *recorder) failed(kind Kind, end int64, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.kindLocked(kind).failed++
	r.intervalLocked(end).failed++
	if r.first == nil {
		r.first = err
	}
}

// lag records how late the dispatcher of the open loop woke up.
func (r *recorder) lag(ns int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.late == nil {
		r.late = hdrhistogram.New(1, maxLatency, 2)
	}
	_ = r.late.RecordValue(min(max(ns, 1), maxLatency))
}

// second returns the statistics of the interval that contains second i.
func (r *recorder) second(i int64) Interval {
	r.mu.Lock()
	defer r.mu.Unlock()
	at := i * 1e9
	v := r.intervalLocked(at)
	return v.summary(at/r.width*r.width, r.width)
}

func (v *interval) summary(at, width int64) Interval {
	seconds := float64(width) / 1e9
	return Interval{
		StartSeconds: float64(at) / 1e9,
		Seconds:      seconds,
		OpsPerSecond: float64(v.ops) / seconds,
		Errors:       v.failed,
		P50Micros:    micros(v.took.ValueAtQuantile(50)),
		P99Micros:    micros(v.took.ValueAtQuantile(99)),
		MaxMicros:    micros(v.max),
	}
}

// micros converts nanoseconds to microseconds.
func micros(ns int64) float64 { return math.Round(float64(ns)) / 1e3 }
