package cluster

import (
	"time"

	"kvd/replication/internal/member/env"
)

func (c *Cluster) instant() env.Instant { return c.instantAt(time.Now()) }

func (c *Cluster) instantAt(now time.Time) env.Instant {
	return env.Instant{Since: now.Sub(c.born), WallMillis: now.UnixMilli() + c.clockOffset.Load()}
}
