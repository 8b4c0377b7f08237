package replication

import "kvd/replication/ring"

// maxSenderWaitMillis limits the delay that a sender's throttle can impose on a receiver.
const maxSenderWaitMillis = 10_000

// tickThrottle evaluates each second when it is over.
func (c *Core) tickThrottle() {
	if !c.throttle.IsNewSecond(c.now.WallMillis) {
		return
	}
	if c.level() >= ring.ClusterSettings {
		low, high := c.topology.Settings.MoveRates()
		c.throttle.SetLimits(float64(low), float64(high))
	}
	if c.cfg.Requests == nil {
		c.throttle.SkipSecond(c.now.WallMillis)
		return
	}
	c.throttle.Update(c.now.Since, c.now.WallMillis, c.cfg.Requests())
}
