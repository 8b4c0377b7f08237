package replication

import (
	"testing"
	"time"
)

// A node that serves clients gives away no more than its pace allows, though the newcomer is idle.
func TestSlowerEndDecides(t *testing.T) {
	took := func(busy bool) time.Duration {
		e := newExchange(t, 100, 40_000)
		for _, n := range e.nodes {
			if n == e.comes || !busy {
				continue
			}
			n.core.env.Throttle.SetLimits(1<<20, 0)
			n.core.env.Config.Requests = func() (times RequestTimes) {
				times[40] = uint64(e.net.Now() / time.Millisecond)
				return times
			}
		}
		e.net.Run(e.net.Now() + 3*time.Second)
		began := e.net.Now()
		e.copies()
		e.until(time.Minute, "the newcomer has what others have", e.isCovered)
		return e.net.Now() - began
	}
	if idle, busy := took(false), took(true); idle > time.Second || busy < time.Second || busy > 10*time.Second {
		t.Errorf("4 MB took %v from nodes that are idle and %v from others", idle, busy)
	}
}
