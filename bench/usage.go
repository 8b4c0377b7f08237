package bench

import (
	"math"
	"runtime"
	"runtime/metrics"
	"syscall"
	"time"

	"kvd/lsm/procs"
)

// usage is the resource usage of this process, either cumulative or over a period (see since).
type usage struct {
	at        time.Time
	wall, cpu time.Duration // cpu excludes busy-polling for packets
	mallocs   uint64
	waits     []uint64 // histogram of scheduling latencies, with buckets in bounds
	bounds    []float64
}

const schedulerMetric = "/sched/latencies:seconds"

func readUsage() usage {
	u := usage{at: time.Now()}
	var r syscall.Rusage
	if syscall.Getrusage(syscall.RUSAGE_SELF, &r) == nil {
		u.cpu = time.Duration(r.Utime.Nano()+r.Stime.Nano()) - procs.PolledSoFar()
	}

	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	u.mallocs = m.Mallocs
	s := []metrics.Sample{{Name: schedulerMetric}}
	metrics.Read(s)
	if s[0].Value.Kind() == metrics.KindFloat64Histogram {
		h := s[0].Value.Float64Histogram()
		u.waits = h.Counts
		u.bounds = h.Buckets
	}
	return u
}

// since returns the usage between before and u.
func (u usage) since(before usage) usage {
	u.wall = u.at.Sub(before.at)
	u.cpu -= before.cpu
	u.mallocs -= before.mallocs
	for i := range min(len(u.waits), len(before.waits)) {
		u.waits[i] -= before.waits[i]
	}
	return u
}

// busy returns the CPU utilization, as a fraction of the CPUs available to this process.
func (u usage) busy() float64 {
	if u.wall <= 0 {
		return 0
	}
	// Polling time is reported slightly before the kernel accounts for it, so cpu can be negative.
	return max(0, float64(u.cpu)/float64(u.wall)/float64(procs.All()))
}

// wait returns the q-quantile of the scheduling latency of goroutines.
func (u usage) wait(q float64) time.Duration {
	var total, seen uint64
	for _, n := range u.waits {
		total += n
	}
	for i, n := range u.waits {
		seen += n
		if total > 0 && float64(seen) >= q*float64(total) {
			return bound(u.bounds[i], u.bounds[i+1])
		}
	}
	return 0
}

// bound returns the upper bound of a histogram bucket, or the lower bound if the upper is infinite.
func bound(lo, hi float64) time.Duration {
	if math.IsInf(hi, 1) {
		hi = lo
	}
	return time.Duration(hi * 1e9)
}
