// Package ring assigns keys to partitions and partitions to nodes, plans rebalancing, and provides
// the Merkle trees for anti-entropy. Applications use [kvd/replication/client], which needs only
// [PartitionOf] and a few types from here. The rest of the package is not part of the stable API.
//
// [PartitionOf] hashes a key to one of a fixed number of [Partitions]. A [Placement] lists the
// members that own each partition, and a [Level] is the number of them that must respond to a
// request. A [Tree] is the Merkle tree of one partition; two nodes compare trees to find the keys
// in which they differ.
//
//	level, err := ring.ParseLevel("QUORUM")
//	if err != nil {
//		return err
//	}
//	need, err := level.Need(3) // 2 of 3 replicas
//
// # Topology changes
//
// A [Topology] is the state of a cluster whose membership changes: its members, the owners of each
// partition, and the moves in progress. A [Change] is an operator's request, such as adding or
// removing a node. [Steer] computes the next step of rebalancing, in which each partition moves
// independently. [WantedVoters] selects the voters, which are the members that agree on each new
// topology.
//
// # Concurrency and errors
//
// The package is deterministic. It performs no I/O, and uses no clock and no randomness. Values may
// be read concurrently as long as no goroutine modifies them.
//
// A rejected change returns a [ChangeError], whose text is meant for the operator. Invalid input
// returns a [PlacementError], topologyError, rulesError, [LevelError] or leavesError.
//
// # Placement
//
// The first ten bits of the xxHash64 of a key's [Tag] select its partition. Fallback replicas come
// preferably from zones that have no replica of the partition. They are ordered by rendezvous
// hashing, which spreads the load of a failed node over the cluster.
package ring
