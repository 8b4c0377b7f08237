package topology

import (
	"slices"

	"kvd/replication/ring"
)

// The topology records which members have a new disk that is still catching up, and which
// partitions have thereby lost a majority of their replicas; see losses.go in package ring. The
// rebalance coordinator learns both from reports.
//
// The voters may be unable to record anything, for example because they had the lost disks. A node
// with a new disk therefore reports to all members, and each of them works out which partitions
// the coordinator would find lost (Env.Losses). The members respond with their own reports, because
// the node relies only on peers that run on their recorded disks; see repair.CatchUp.

// isCatchingUp reports whether this node's disk started empty, and may still lack objects or Paxos
// records of its previous disk.
func (rs *Reports) isCatchingUp() bool {
	e := rs.env
	if e.StartedEmpty {
		return true
	}
	lacksVote := func(part ring.Partition) bool { return !e.Replica.CanVote(part) }
	return e.HasNewDisk() && e.OnRecordedDisk() && e.HasLinearizableBucket() &&
		slices.ContainsFunc(e.Place.Owned(e.Self), lacksVote)
}

// updateLosses sets Env.Losses from the topology and the reports.
func (rs *Reports) updateLosses() {
	e := rs.env
	losses := e.Topology.Losses
	if ring.HasNewFeatures(e.Level()) {
		losses = e.Topology.WithDisks(rs.rebalancer.newDisk).Losses
	}
	if losses != e.Losses {
		e.Losses = losses
		e.AnnounceMembers() // the shell logs it
	}
}

// followDisk reacts to the disk in a peer's report.
func (rs *Reports) followDisk(from ring.NodeID, r *report) {
	e := rs.env
	if e.HasNewDisk() {
		rs.rebalancer.manager.catchUp.Finish()
	}

	m, _ := e.Place.Member(from)
	isNew := m.IsCatchingUp || (m.Disk != 0 && m.Disk != r.disk)
	// A loss that is not recorded yet ends if the recorded disks return.
	mayEndLoss := e.Losses != e.Topology.Losses
	if !(isNew || mayEndLoss) || !ring.HasNewFeatures(e.Level()) {
		return
	}
	rs.updateLosses()
	if isNew && r.flags&reportsFresh != 0 && !e.HasNewDisk() {
		rs.Send(from)
	}
}
