package replication

import (
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/repair"
)

// The standalone node shares these definitions with the subsystems of a cluster member.

var changeOf, errNotAsRead = linear.ChangeOf, linear.ErrNotAsRead

const clockGrace, sweepInterval = env.ClockGrace, repair.SweepInterval

// clocks detects jumps of the wall clock.
type clocks struct {
	all    env.Clocks
	steady time.Duration
}

func (k *clocks) look(now Instant) {
	k.all.Observe(now)
	k.steady = k.all.Steady
}
