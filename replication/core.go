package replication

import (
	"time"

	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/core"
	"kvd/replication/internal/member/replica"
	"kvd/replication/wire"
)

// Core is the logic of a cluster member as a deterministic state machine that consumes events and
// returns effects. It starts no goroutines, reads no clock, never blocks, and takes randomness only
// from its Config. A whole cluster can therefore be simulated reproducibly in one goroutine. A
// Core is not safe for concurrent use.
type Core struct {
	core   *core.Core
	Counts CoreCounts
}

// NewCore returns a core for a replica that has claimed its store.
func NewCore(cfg Config, r *Replica) *Core {
	return &Core{core: core.New(cfg, (*replica.Replica)(r), core.Options{})}
}

// Step processes one event. The returned effects are valid until the next call to Step.
func (c *Core) Step(now Instant, e Event) []Effect {
	c.core.Counts = c.Counts // the caller may have reset them
	effects := c.core.Step(now, e)
	c.Counts = c.core.Counts
	return effects
}

// NextWake returns the latest time at which the core needs an EventTick.
func (c *Core) NextWake() time.Duration { return c.core.NextWake() }

// Ring describes the cluster as this node sees it.
func (c *Core) Ring() wire.Ring { return c.core.Ring() }

type (
	// NodeHealth is what a node of a cluster knows about its own ability to serve as a replica and
	// as a voter. Readiness probes and cluster-wide health checks are built on it.
	NodeHealth = core.NodeHealth
	// CatchUp reports how much of its data a node has received.
	CatchUp = core.CatchUp
	// Tombstones counts the live and deleted keys of which a node is the first owner.
	Tombstones = repair.Tombstones
	// StuckMove identifies a node that blocks rebalancing.
	StuckMove = core.StuckMove
)

// The causes of a StuckMove.
const (
	StuckNodeDown     = core.StuckNodeDown     // the node is down
	StuckStoreFails   = core.StuckStoreFails   // its store fails to read, write or delete data
	StuckTopologyLags = core.StuckTopologyLags // it has not stored the topology of the step
)
