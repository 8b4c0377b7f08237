package stats

import "kvd/replication/ring"

// NodeHealth is what a node of a cluster knows about its own ability to serve as a replica and as a
// voter. Readiness probes and cluster-wide health checks are built on it.
type NodeHealth struct {
	// NotReady is the reason why the node should not be counted as available yet, or empty if it is
	// ready. Readiness never waits for a node that is down or for an operator, because the nodes of
	// a cluster must be able to start in any order.
	NotReady string `json:"not_ready,omitempty"`
	// IsClaimed is set while the node refuses clients because a former cluster claims its own.
	// NotReady then says what an operator can do.
	IsClaimed bool `json:"claimed,omitempty"`
	// Starting is set while a node with a new disk asks its peers for its previous incarnation, a
	// number that increases with each start and is part of the IDs of its writes. It accepts no
	// writes until then.
	Starting bool    `json:"starting,omitempty"`
	CatchUp  CatchUp `json:"catch_up"`
	// BuildingTrees is set while the node rebuilds its Merkle trees from its data. Its key count is
	// incomplete until then.
	BuildingTrees bool `json:"building_trees,omitempty"`
	// PeersCatchingUp lists the peers that have a new disk and have not finished catching up.
	PeersCatchingUp []ring.NodeID `json:"peers_catching_up,omitempty"`

	// LowDiskSpace is set while the disk is so full that the node accepts only deletions from
	// hinted handoff, anti-entropy and moves.
	LowDiskSpace bool `json:"low_disk_space,omitempty"`

	// Tombstones is zero until the node has counted them.
	Tombstones Tombstones `json:"tombstones,omitzero"`

	// Losses counts the partitions of the cluster that have lost a majority of their replicas, and
	// whose keys fail until an operator accepts that.
	Losses int `json:"losses,omitempty"`
	// LostPartitions counts the partitions whose only replica was on a disk that this node has
	// lost. It is reported until the node restarts, and only below the feature level of Losses.
	LostPartitions int `json:"lost_partitions,omitempty"`

	// VoteLost is set when the topology names this node as a voter, but with another disk.
	VoteLost bool `json:"vote_lost,omitempty"`
	// VotersChanging is set while the cluster has not yet agreed on the voters it should have,
	// or has yet to record that this node's new disk is complete.
	VotersChanging bool `json:"voters_changing,omitempty"`
	// DiskIsCopy is set when the node runs on a restored or copied disk that its peers reject.
	DiskIsCopy bool `json:"disk_is_copy,omitempty"`
	// MixedBackups names the members that were restored from different backups, if there are any,
	// and BackupRemedy says how to correct that.
	MixedBackups string `json:"mixed_backups,omitempty"`
	BackupRemedy string `json:"backup_remedy,omitempty"`

	// ClockSkewSeconds is how far the clock is ahead of its peers' (negative: behind), if it is
	// known to disagree with the majority; otherwise 0.
	ClockSkewSeconds float64 `json:"clock_skew_seconds,omitempty"`

	// MovingPartitions counts the partitions of the cluster that are still being moved.
	MovingPartitions int `json:"moving_partitions,omitempty"`
	// StuckMoves is reported only by the rebalance coordinator.
	StuckMoves []StuckMove `json:"stuck_moves,omitempty"`
	// StreamStatus tells an operator why partitions that are moving to this node have not arrived.
	StreamStatus string `json:"stream_status,omitempty"`
}

// CatchUp reports how much of its data a node has received.
type CatchUp struct {
	// Partitions counts the partitions that the node owns, plus under-replicated partitions that
	// are moving to it.
	Partitions int `json:"partitions"`
	// Missing counts the partitions, among these, that the node has yet to receive in full, or for
	// whose linearizable keys it cannot vote yet.
	Missing int `json:"missing"`
	// Unverified counts further partitions that anti-entropy has not compared with every running
	// replica since the node's last outage, such as a restart, a network partition or a full disk.
	// They may lack writes of any bucket type that were made meanwhile.
	Unverified int `json:"unverified"`
	// Keys is the number of keys on the node, including tombstones, and ExpectedKeys is an estimate
	// of the final number. Both are 0 unless the node has a new disk and its
	// peers have reported their key counts.
	Keys         int `json:"keys,omitempty"`
	ExpectedKeys int `json:"expected_keys,omitempty"`
	// WaitsFor names the replicas that the missing partitions depend on.
	WaitsFor []ring.NodeID `json:"waits_for,omitempty"`
	// NoQuorum lists the owned partitions in which this replica does not count toward a quorum.
	NoQuorum []ring.Partition `json:"no_quorum,omitempty"`
}

// Tombstones is a node's report on tombstone garbage collection. It covers the
// partitions whose tombstones the node collects, which are those that have it as their first owner.
// The sum over all nodes therefore counts each key once.
type Tombstones struct {
	Partitions int `json:"partitions"`
	LiveKeys   int `json:"live_keys"`
	Count      int `json:"count"`
	// Blocked counts the tombstones that wait for a member or a move. The others wait for the grace
	// period, or for the repair of the Lagging members.
	Blocked int `json:"blocked"`
	// Unreachable lists the members that can hold the keys of blocked tombstones.
	Unreachable []ring.NodeID `json:"unreachable,omitempty"`
	// Moving is set if some tombstones are in partitions that are being moved.
	Moving bool `json:"moving,omitempty"`
	// Lagging lists the members that have confirmed none of the tombstones in a partition's last
	// check. They have missed the deletions, or have hints with the deleted values.
	Lagging []ring.NodeID `json:"lagging,omitempty"`
}

// StuckMove identifies a node that blocks rebalancing.
type StuckMove struct {
	Node       ring.NodeID `json:"node"`
	Cause      string      `json:"cause"` // one of the Stuck constants
	Partitions int         `json:"partitions"`
}

// The causes of a StuckMove.
const (
	StuckNodeDown     = "down"     // the node is down
	StuckStoreFails   = "store"    // its store fails to read, write or delete a partition
	StuckTopologyLags = "topology" // it has not stored the topology that starts the step
)
