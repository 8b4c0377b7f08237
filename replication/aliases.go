package replication

import "kvd/replication/internal/gossip"

// The names in this file are part of this package's API, and are implemented in its internal
// packages.

type (
	// Membership is the gossip-based failure detector of a node.
	Membership = gossip.Membership
	// Verdict is the liveness state of a member, as seen by this node.
	Verdict = gossip.Verdict
)

// The liveness states.
const (
	Alive   = gossip.Alive
	Suspect = gossip.Suspect // silent for longer than usual
	Down    = gossip.Down    // confirmed by another member; no requests are sent to it
)
