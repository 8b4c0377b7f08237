package background

import (
	"context"
	"time"
)

const (
	// Full pages wait only once they exceed this burst and this rate, in bytes per second.
	freeScanBytes, freeScanRate = 4 << 20, 2 << 20
	// maxReadTime bounds the charge for reading a byte. A slower page has waited for other pages or
	// for distant replicas. sendTime covers the response and its garbage, which come later.
	maxReadTime, sendTime = 8 * time.Nanosecond, 6 * time.Nanosecond
)

// scanVolume is a leaky bucket that tells long scans from listings. A node does not know which
// pages belong to one scan.
type scanVolume struct {
	bytes float64
	at    time.Time
}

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
