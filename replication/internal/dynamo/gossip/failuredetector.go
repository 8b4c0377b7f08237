package gossip

import (
	"math"
	"time"
)

// A detector estimates how unlikely the current silence of one member is. It implements accrual
// failure detection (Hayashibara et al., 2004) with exponentially distributed heartbeat intervals,
// as Cassandra does. It has no information about other members.
type detector struct {
	last   time.Duration // time of the last message or heartbeat
	beatAt time.Duration // time at which the heartbeat last advanced
	mean   time.Duration // exponential moving average of the heartbeat intervals
}

const (
	// phiSuspect is the phi above which a member becomes Suspect. At 4, a live member is wrongly
	// suspected once in 10^4 intervals. A suspect becomes Down only after confirmation.
	phiSuspect = 4.0
	// A new interval contributes 1/detectorWeight to the mean.
	detectorWeight = 16
	// maxOutlier caps an interval at this multiple of the expected interval.
	maxOutlier = 4
)

// expectedInterval returns the mean interval, but at least half of the configured one, so that a
// burst of heartbeats does not make the detector oversensitive. Here and below, the parameter due
// is the configured gossip interval.
func (d *detector) expectedInterval(due time.Duration) time.Duration { return max(d.mean, due/2) }

// beat records that the member's heartbeat has advanced. Only heartbeats affect the mean; other
// messages from the member do not.
func (d *detector) beat(now, due time.Duration) {
	// Without the cap, a long outage would delay the detection of the next one.
	interval := min(now-d.beatAt, maxOutlier*d.expectedInterval(due))
	d.mean += (interval - d.mean) / detectorWeight
	d.beatAt = now
	d.heard(now)
}

// heard records any evidence that the member is alive.
func (d *detector) heard(now time.Duration) { d.last = now }

// skip discounts a period in which this node was not running; stopped is its length. The timestamps
// are capped at the present, because a message may have been recorded just after that period.
func (d *detector) skip(now, stopped time.Duration) {
	d.last = min(d.last+stopped, now)
	d.beatAt = min(d.beatAt+stopped, now)
}

// phi returns the suspicion level: -log10 of the probability that a heartbeat interval is at least
// as long as the current silence.
func (d *detector) phi(now, due time.Duration) float64 {
	return float64(now-d.last) / float64(d.expectedInterval(due)) * math.Log10E
}
