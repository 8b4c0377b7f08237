package replication

import (
	"kvd/replication/internal/core"
	"kvd/replication/internal/dynamo/repair"
)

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
