package replication

import (
	"testing"
	"time"
)

// A source sends no faster than its own throttle allows, even if the new owner has no limit.
func TestSourceThrottleLimitsMoveRate(t *testing.T) {
	took := func(busy bool) time.Duration {
		e := newPartitionMove(t, 100, 40_000)
		for _, n := range e.nodes {
			if n == e.newOwner || !busy {
				continue
			}
			n.core.env.Throttle.SetLimits(1<<20, 1<<20)
		}
		e.net.Run(e.net.Now() + 3*time.Second)
		began := e.net.Now()
		e.startCopying()
		e.until(time.Minute, "the new owner has the data", e.isStreamed)
		return e.net.Now() - began
	}
	if idle, busy := took(false), took(true); idle > time.Second || busy < time.Second || busy > 10*time.Second {
		t.Errorf("4 MB took %v without a limit and %v with one", idle, busy)
	}
}
