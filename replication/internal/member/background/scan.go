package background

import (
	"context"
	"time"
)

// A client that scans many keys competes with other requests as background work does. The node
// therefore delays its pages according to the CPU share of class Scan. A short listing is not
// delayed.

const (
	// Full pages wait only once they exceed this burst and this rate, in bytes per second.
	freeScanBytes, freeScanRate = 4 << 20, 2 << 20
	// Both are times per byte of a page. maxReadTime bounds the charge for reading, because a
	// slower page has waited for other pages or for distant replicas. sendTime is charged in
	// advance for sending the response and for collecting its garbage.
	maxReadTime, sendTime = 8 * time.Nanosecond, 6 * time.Nanosecond
)

// scanVolume is a leaky bucket that tells long scans from listings. A node does not know which
// pages belong to one scan, so all full pages fill the same bucket, which drains at freeScanRate.
type scanVolume struct {
	bytes float64
	at    time.Time
}

// add adds a page, and reports whether the earlier pages had already exceeded the burst.
func (v *scanVolume) add(now time.Time, bytes int) (isLong bool) {
	left := max(v.bytes-now.Sub(v.at).Seconds()*freeScanRate, 0)
	v.bytes = min(left+float64(bytes), 2*freeScanBytes)
	v.at = now
	return left > freeScanBytes
}

// YieldPage delays the response to a full page, which took the given time to read, if it belongs to
// a long scan. The delay takes at most a quarter of the time that is left until deadline.
func (s *Scheduler) YieldPage(ctx context.Context, deadline time.Time, bytes int,
	took time.Duration) {
	s.mu.Lock()
	now := time.Now()
	isLong := s.scanned.add(now, bytes)
	s.mu.Unlock()
	if !isLong {
		return
	}
	n := time.Duration(bytes)
	s.charge(Scan, now, min(took, n*maxReadTime)+n*sendTime)
	if wait, _ := s.admit(Scan, now); wait > 0 {
		sleep(ctx, min(wait, maxCompactionWait, deadline.Sub(now)/4))
	}
}
