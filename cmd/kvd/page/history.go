package page

import (
	"sync"
	"time"

	"kvd/replication"
)

const (
	// Tick is the time between two points of a History.
	Tick = 10 * time.Second
	hour = int(time.Hour / Tick) // in points
)

// Counts are what a node has answered since its start.
type Counts struct {
	Answered, Failed uint64 // the failed ones are among the answered
	Times            replication.RequestTimes
}

// point is how busy the node was between the one before and this one.
type point struct {
	at             time.Time
	requests       uint64        // in total
	rate, failures float64       // a second
	p50, p99       time.Duration // p50 and p99; 0: nothing was asked
}

// History remembers the last hour. Its methods may be called concurrently.
type History struct {
	mu     sync.Mutex
	points [hour]point
	next   int
	at     time.Time // of last
	last   Counts
	failed [hour]uint64 // by point
}

// Add looks at the counts, which begin anew when a node has become one of a cluster.
func (h *History) Add(now time.Time, c Counts) {
	h.mu.Lock()
	defer h.mu.Unlock()
	before := h.last
	if c.Answered < before.Answered || c.Failed < before.Failed {
		before = Counts{}
	}
	seconds := now.Sub(h.at).Seconds()
	isFirst := h.at.IsZero()
	h.at, h.last = now, c
	if isFirst || seconds <= 0 {
		return
	}
	times := c.Times.Since(&before.Times)
	h.points[h.next] = point{at: now,
		requests: c.Answered - before.Answered,
		rate:     float64(c.Answered-before.Answered) / seconds,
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
			points, failed = append(points, p), failed+h.failed[at]
		}
	}
	return points, failed
}
