// Package cas implements linearizable buckets. Each key is a register that changes by
// compare-and-set, and a majority of the partition's replicas must accept each change. The protocol
// is CASPaxos (Rystsov, "CASPaxos: Replicated State Machines without logs", 2018), with one promise
// for the whole partition instead of one for each key. Package register uses the same protocol for
// the topology, which determines the replicas.
//
// Applications use this package through the conditional writes of package client.
//
// # Protocol
//
// A replica promises a round to one node, the partition leader, and from then on rejects earlier
// rounds. A [Pledge] is that promise, and a [Lead] is the state of the leader. Only the leader
// proposes in its round, so it knows which values were chosen. A write therefore takes one round
// trip. A read only has to confirm that the round is still current.
//
// A record that arrives through repair does not count as a vote, because it may never have been
// chosen. A replica that has lost its disk does not vote until it has copied all records from
// enough replicas that every majority includes one of them.
//
// # Requirements on the caller
//
// The package is deterministic. It performs no I/O, uses no clock and no randomness, and its types
// are not safe for concurrent use. The caller must:
//
//   - make the promise and the records durable before a replica responds, whenever [Pledge.Answer]
//     requires it;
//   - use a different [Lead.Holder] for each incarnation of a node, even after the loss of a disk;
//   - end the round when the replicas change, and require majorities of both the old and the new
//     replicas while a partition moves.
//
// TestRules shows the failure that results from breaking each rule.
package cas
