package repair

import (
	"time"

	"kvd/replication/ring"
)

const (
	// maxSenderWaitMillis limits the delay that a sender's throttle can impose on a receiver.
	maxSenderWaitMillis = 10_000
	rateCheckInterval   = time.Second
)

// followRateSettings passes the cluster's settings for the lowest and the highest transfer rate to
// the throttle, which paces this node's partition streams.
func (s *Services) followRateSettings() {
	e := s.env
	if e.Now.Since < s.nextRateCheck {
		return
	}
	s.nextRateCheck = e.Now.Since + rateCheckInterval
	if e.Level() >= ring.ClusterSettings {
		low, high := e.Topology.Settings.MoveRates()
		e.Throttle.SetLimits(float64(low), float64(high))
	}
}
