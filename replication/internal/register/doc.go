// Package register implements a replicated value that changes only by compare-and-set. A majority
// of the voters must accept each change. kvd stores the cluster topology in such a register. The
// package serves kvd itself; applications use [kvd/replication/client].
//
// The protocol is CASPaxos (Rystsov, "CASPaxos: Replicated State Machines without logs", 2018). It
// has no log and no leader, and any node may propose a change for any key.
// The voters are the Paxos acceptors. A value is chosen once a quorum of them has accepted it. A
// [Value] lists its own voters. A voter is identified by its node ID together with its disk ID.
// Each voter stores a [Record] and responds to messages with [Record.Vote]. A [Proposal] is a
// change in progress: it sends messages and collects responses until a value is chosen.
//
// For the messages, see join.txt in replication/internal/core/testdata/traces.
//
// # Requirements on the caller
//
// The package is deterministic. It performs no I/O, uses no clock and no randomness, and a Proposal
// is not safe for concurrent use. The caller must:
//
//   - make the Record that [Record.Vote] returns durable before sending the response;
//   - give each disk a random ID that no copy of the disk shares, because a disk restored from a
//     copy has lost its later promises;
//   - give each [Proposal] a number that the node has never used, even before a restart or the loss
//     of a disk;
//   - act only on the value that [Proposal.Result] returns, because a value that a voter has
//     accepted may never be chosen.
//
// # Errors
//
// [ring.ErrNoMajority] means that the change was not made and never will be. [ErrInDoubt] means
// that its outcome is unknown. Decoding invalid bytes returns a formatError.
//
// # Changing the voters
//
// The voters change by joint consensus, as in Raft; invariants.go has the rules. It is necessary
// even if only one voter changes at a time. That the voters change only on a value that was seen
// chosen is a precaution: no known schedule requires it, but there is no proof that none does.
//
// # Bootstrap
//
// The nodes of a new cluster know each other's node IDs, but not their disk IDs. Each node puts the
// same [BootstrapValue] into its Record, and the first proposal collects the disk IDs. That
// proposal needs responses from all nodes, because the one disk that two majorities share may have
// been erased between them.
//
// A node whose disk was erased or restored from a copy may take part only if no other node knows
// that bootstrap has finished. A node knows this if it has seen a chosen value, or if its Record
// holds a value with [Value.Version] 3 or higher: version 1 is the bootstrap value, and version 2
// adds the disk IDs. A node cannot tell whether its own disk was erased, so it must always query
// the others with [Query] before it stores the first value.
//
// # Recovery
//
// If a majority of the voters is lost, no further value can be chosen. The caller then creates a
// [Recovery] value and distributes it to all nodes. It must ensure by other means that there is no
// second such value. The value starts a new register, in which every voter begins with the zero
// Record, whatever it had promised or accepted. No message of the old register may be delivered to
// the new one.
//
// TestRules and TestMistakes show how the register diverges if the caller or an acceptor breaks a
// rule. The seeded bugs in cmd/kvprove/museum do the same for the rules of the proposer.
package register
