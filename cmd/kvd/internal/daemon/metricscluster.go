package daemon

import (
	"kvd/netquic"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// cluster emits the membership and replication metrics of a cluster member.
func (e emitter) cluster(r wire.Ring, c stats.Counts) {
	states := map[string]int{"alive": 0, "suspect": 0, "down": 0}
	duplicates := 0.0
	refusing := 0.0
	for _, m := range r.Members {
		states[m.State]++
		if len(m.Duplicates) > 0 { // several running nodes use the ID of this member
			duplicates++
		}
		if m.Refuses {
			refusing++
		}

		if s := m.Slow; s != nil {
			e.gauge("kvd_slow_member_latency_seconds", "Last observed 95th percentile latency of "+
				"the member that this node considers slow, by kind of work (reads, writes or "+
				"linearizable requests). Absent if no member is slow.",
				s.LatencySeconds, "member", string(m.ID), "work", s.Work)
		}

		if m.ID != r.Self {
			e.gauge("kvd_hints_pending", "Hints that this node stores for each peer, one per key.",
				float64(m.Hints), "peer", string(m.ID))
		}

		if m.ID == r.Self {
			e.gauge("kvd_partitions", "Partitions of which this node is a replica.",
				float64(m.Partitions))
			e.gauge("kvd_incarnation",
				"Incarnation number of this node; increases at every restart.",
				float64(m.Incarnation))
		}
	}

	for state, n := range states {
		e.gauge("kvd_gossip_members",
			"Cluster members, by the state that this node's failure detector gives them.",
			float64(n), "state", state)
	}

	e.gauge("kvd_duplicate_ids", "Node IDs that are used by more than one running node.",
		duplicates)
	e.gauge("kvd_refusing_peers", "Peers that reject this node as a member of their cluster.",
		refusing)
	e.gauge("kvd_placement_epoch", "Version of the partition placement that this node uses.",
		float64(r.Epoch))
	e.clusterCounters(c)
}

// clusterCounters emits the counters of request coordination and repair.
func (e emitter) clusterCounters(c stats.Counts) {
	for _, x := range []struct {
		name, help string
		n          uint64
	}{
		{"kvd_reads_hedged_total",
			"Reads that queried an additional replica because a replica was slow.", c.Hedged},
		{"kvd_reads_shared_total", "Reads that were coalesced with identical concurrent reads.",
			c.Shared},
		{"kvd_reads_settled_total", "Keys that were read from one replica, with which a majority " +
			"agreed.", c.Settled},
		{"kvd_reads_unsettled_total", "Keys of quorum reads that needed their leader or a read " +
			"of each replica instead.", c.Unsettled},
		{"kvd_snapshot_retries_total", "Times that a read of several keys was repeated because " +
			"one had changed.", c.SnapshotRetries},
		{"kvd_transaction_retries_total", "Times that a transaction across partitions was tried " +
			"again, mostly because another had locked a key.", c.TxnRetries},
		{"kvd_transaction_settles_total", "Times that a partition asked for the outcome of a " +
			"transaction that kept its keys locked.", c.TxnSettles},
		{"kvd_reads_siblings_total", "Reads that returned siblings (several concurrent values).",
			c.Siblings},
		{"kvd_read_repairs_total", "Read repairs sent to stale replicas.", c.RepairsSent},
		{"kvd_requests_forwarded_total", "Writes that this node forwarded to a replica of the key.",
			c.Forwarded},
		{"kvd_requests_overloaded_total", "Requests refused because too many were in flight.",
			c.Overloaded},
		{"kvd_requests_unavailable_total",
			"Requests that failed because too few replicas responded.", c.Unavailable},
		{"kvd_requests_in_doubt_total",
			"Writes with an unknown outcome, which were started but not confirmed.", c.InDoubt},
		{"kvd_sloppy_writes_total", "Writes sent to fallback replicas.",
			c.ToFallback},
		{"kvd_hints_sent_total", "Hints delivered to other nodes by hinted handoff.", c.HintsSent},
		{"kvd_hints_sent_bytes_total", "Bytes of keys and values sent by hinted handoff.",
			c.HintBytesSent},
		{"kvd_hints_dropped_total", "Hints not stored because the hint limit was reached. " +
			"Anti-entropy repairs the affected replicas.", c.HintsDropped},
		{"kvd_hints_received_total", "Hints received from other nodes by hinted handoff.",
			c.HintsReceived},
		{"kvd_antientropy_rounds_total", "Merkle tree comparisons started by anti-entropy.",
			c.SyncRounds},
		{"kvd_antientropy_equal_total", "Merkle tree comparisons that found no difference.",
			c.SyncEqual},
		{"kvd_antientropy_sent_total", "Keys sent to other replicas by anti-entropy.", c.SyncSent},
		{"kvd_antientropy_sent_bytes_total", "Bytes of keys and values sent by anti-entropy.",
			c.SyncBytesSent},
		{"kvd_pulled_total", "Keys that other nodes streamed to this node.", c.Pulled},
		{"kvd_pulled_bytes_total", "Bytes of keys and values streamed to this node.",
			c.PulledBytes},
		{"kvd_objects_merged_total",
			"Writes that arrived from other nodes and changed the local replica.", c.Merged},
		{"kvd_tombstones_collected_total", "Tombstones purged.", c.Collected},
		{expiredTotal, expiredHelp, c.Expired},
		{"kvd_store_errors_total", "Failed reads and writes of the local storage engine.",
			c.StoreErrors},
	} {
		e.counter(x.name, x.help, x.n)
	}

	const refused = "kvd_peer_messages_refused_total"
	const help = "Messages from peers that this node rejected, by reason."
	e.counter(refused, help, c.Malformed, "reason", "malformed")
	e.counter(refused, help, c.FromNonMembers, "reason", "stranger")
	e.counter(refused, help, c.WrongCluster, "reason", "wrong cluster")
	e.counter(refused, help, c.WrongEpoch, "reason", "wrong epoch")
	e.counter(refused, help, c.NotOwned, "reason", "not owned")
}

// health emits the state of a member as a replica and as a voter, which is one of the members that
// agree on topology changes.
func (e emitter) health(h *stats.NodeHealth) {
	stuck := 0
	voteLost := 0.0
	for _, s := range h.StuckMoves {
		stuck = max(stuck, s.Partitions) // one partition can wait for several nodes
	}
	if h.VoteLost {
		voteLost = 1
	}

	e.gauge("kvd_catchup_missing_partitions", "Partitions on which this node is still catching "+
		"up. The node has caught up on a partition when it has all of the partition's data and "+
		"can take part in Paxos for the partition's linearizable keys.",
		float64(h.CatchUp.Missing))
	e.gauge("kvd_catchup_missing_keys",
		"Estimated keys that this node must still receive after starting with a new disk.",
		float64(h.CatchUp.ExpectedKeys-h.CatchUp.Keys))
	e.gauge("kvd_catchup_unverified_partitions", "Partitions that anti-entropy has not compared "+
		"with all running replicas since this node's last outage.", float64(h.CatchUp.Unverified))
	e.gauge("kvd_live_keys", "Keys with a value in the partitions of which this node is the "+
		"first owner. The sum over all nodes counts each key once.", float64(h.Tombstones.LiveKeys))
	e.gauge("kvd_tombstones", "Tombstones in the partitions of which this node is the first owner.",
		float64(h.Tombstones.Count))
	e.gauge("kvd_tombstones_blocked", "Tombstones, among kvd_tombstones, that cannot be purged "+
		"because a member is unreachable or their partition is moving.",
		float64(h.Tombstones.Blocked))
	e.gauge("kvd_topology_vote_lost", "1 if this node is a voter that cannot vote yet because "+
		"its disk was replaced or restored, otherwise 0.", voteLost)
	e.gauge("kvd_clock_skew_seconds", "How far this node's clock is ahead of its peers' clocks "+
		"(negative if it is behind). The value is 0 unless the clock is known to disagree with "+
		"a majority of the members.", h.ClockSkewSeconds)
	e.gauge("kvd_moving_partitions",
		"Partitions in the cluster that are being moved by rebalancing.",
		float64(h.MovingPartitions))
	e.gauge("kvd_stuck_partitions", "Partition moves that are blocked by a node, for example "+
		"because the node is down. If several nodes block moves, the value is the largest "+
		"number of moves that any one node blocks. Only the member that coordinates "+
		"rebalancing reports a value above 0.", float64(stuck))
}

// peers emits the metrics of the transport between nodes.
func (e emitter) peers(m netquic.PeerMetrics) {
	e.gauge("kvd_peers_connected", "Peers to which this node has a connection.",
		float64(m.Connected))
	for class, n := range m.Sent {
		e.counter("kvd_peer_messages_sent_total",
			"Messages sent to peers, by traffic class (request, bulk or gossip).",
			n, "class", class)
	}

	for class, n := range m.Dropped {
		e.counter("kvd_peer_messages_dropped_total", "Messages to peers that were dropped "+
			"because there was no connection or the send queue was full, by traffic class "+
			"(request, bulk or gossip).",
			n, "class", class)
	}

	e.counter("kvd_peer_messages_received_total", "Messages received from peers.", m.Received)
	e.counter("kvd_peer_received_bytes_total", "Bytes received from peers.", m.BytesIn)
	e.counter("kvd_peer_sent_bytes_total", "Bytes sent to peers.", m.BytesOut)
	for reason, n := range m.Closed {
		e.counter("kvd_peer_connections_closed_total",
			"Closed connections on which peers sent, by reason.", n, "reason", reason)
	}
}
