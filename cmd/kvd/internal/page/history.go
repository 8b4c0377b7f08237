package page

import (
	"sync"
	"time"

	"kvd/replication/stats"
)

const (
	// Tick is the time between two points of a History.
	Tick = 10 * time.Second
	hour = int(time.Hour / Tick) // in points
)

// Counts are a node's cumulative request statistics.
type Counts struct {
	Requests, Failed uint64 // Requests includes Failed
	Times            stats.RequestTimes
}

// point holds the request statistics of the interval that ends at the time at.
type point struct {
	at             time.Time
	requests       uint64        // in total
	rate, failures float64       // per second
	p50, p99       time.Duration // 0 if there were no requests
}

// History records the request statistics of the last hour. It is safe for concurrent use.
type History struct {
	mu     sync.Mutex
	points [hour]point // a circular buffer
	next   int         // index of the point that is written next
	at     time.Time   // when last was recorded
	last   Counts
	failed [hour]uint64 // by point
}

// Add records a point for the interval since the previous call. The counts may restart from zero,
// which happens when a standalone node is converted to a cluster.
func (h *History) Add(now time.Time, c Counts) {
	h.mu.Lock()
	defer h.mu.Unlock()

	before := h.last
	if c.Requests < before.Requests || c.Failed < before.Failed {
		before = Counts{}
	}

	seconds := now.Sub(h.at).Seconds()
	isFirst := h.at.IsZero()
	h.at = now
	h.last = c
	if isFirst || seconds <= 0 {
		return
	}

	times := c.Times.Since(&before.Times)
	h.points[h.next] = point{at: now,
		requests: c.Requests - before.Requests,
		rate:     float64(c.Requests-before.Requests) / seconds,
		failures: float64(c.Failed-before.Failed) / seconds,
		p50:      time.Duration(times.Slowest(0.5)),
		p99:      time.Duration(times.Slowest(0.01)),
	}
	h.failed[h.next] = c.Failed - before.Failed
	h.next = (h.next + 1) % hour
}

// hour returns the points of the last hour, the oldest first, and how many requests failed in it.
func (h *History) hour(now time.Time) (points []point, failed uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for i := range h.points {
		at := (h.next + i) % hour
		if p := h.points[at]; !p.at.IsZero() && now.Sub(p.at) <= time.Hour {
			points = append(points, p)
			failed += h.failed[at]
		}
	}
	return points, failed
}
