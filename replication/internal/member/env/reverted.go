package env

import (
	"kvd/replication/wire"
)

// ErrReverted rejects a client request. It wraps ErrDraining, so that clients try another node.
var ErrReverted error = revertedError{}

type revertedError struct{}

func (revertedError) Error() string {
	return "the disk of this node was reverted to an older image; the node continues with a new " +
		"disk once it reaches the other replicas of its partitions; start the members that are " +
		"down, or declare them dead with kvd node remove NAME --dead or, if too few voters " +
		"respond, with kvd node recover --dead NAMES --accept-loss"
}

func (revertedError) Unwrap() error { return wire.ErrDraining }

// IsReverted reports whether the node has found that its disk was reverted to a snapshot; see
// topology.Histories. It is then isolated until it restarts: it serves no client, and its peers get
// no response that could count. It is safe for concurrent use.
func (e *Env) IsReverted() bool { return e.shared.isReverted.Load() }

// SetReverted isolates the node, in all shards at once.
func (e *Env) SetReverted() { e.shared.isReverted.Store(true) }

// IsCutOff reports whether messages of a kind are dropped in both directions because the node is
// isolated. It still needs those that tell it the current topology and the state of its peers.
func (e *Env) IsCutOff(k Kind) bool {
	return e.IsReverted() && k != MsgHistory && k != MsgTopology && k != MsgRecovery
}
