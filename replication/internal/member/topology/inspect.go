package topology

import "kvd/replication/ring"

// Internals exposes state of the subsystems to the simulator and the tests of other packages.
type Internals struct {
	s *Services

	IsBootstrapping bool   // the node may still record the voters or raise the first level
	IsProposing     bool   // a proposal is pending or queued
	IsStepping      bool   // the rebalance coordinator has a proposal pending
	WaitFor         string // what the first blocked move waits for
}

// Inspect returns the current state of s.
func Inspect(s *Services) Internals {
	_, isBootstrapping := s.Manager.env.Ops[s.Manager.bootstrapID].(*bootstrapOp)
	return Internals{s, isBootstrapping, len(s.Manager.proposing) > 0, s.Rebalancer.inProgress,
		s.Rebalancer.waitFor}
}

// SetLevel changes the feature level in a member's report.
func (i Internals) SetLevel(id ring.NodeID, level uint64) {
	r := i.s.Reports.of[id]
	r.flags = r.flags&(1<<reportsLevel-1) | uint8(level<<reportsLevel)
	i.s.Reports.env.Replica.PeerLevels().Set(id, level)
}

// HasDropped reports whether this node has deleted a partition in its current epoch.
func (i Internals) HasDropped(part ring.Partition) bool {
	p := i.s.Reports.progressOf(part, i.s.Reports.env.Self)
	return p != nil && p.dropped
}
