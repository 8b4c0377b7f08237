// Package cas implements linearizable buckets. Each key is a register that changes by
// compare-and-set, and a majority of the partition's replicas must accept each change. The protocol
// is CASPaxos (Rystsov, "CASPaxos: Replicated State Machines without logs", 2018), with one promise
// for the whole partition instead of one for each key. Package register uses the same protocol for
// the topology, which determines the replicas. The package serves kvd itself; applications use the
// conditional writes of [kvd/replication/client].
//
// # Terms
//
//   - An acceptor is a replica of the partition in its Paxos role. The acceptors are also called
//     the owners of the partition.
//   - A round is a Paxos ballot. An acceptor promises a round to one node, and from then on rejects
//     earlier rounds. An [AcceptorState] holds that promise.
//   - The leader is the node to which a quorum has promised its round; see [Leader].
//   - A [Record] is a state of one key: a value or a tombstone. Its position, an [At], consists of
//     the round in which it was proposed and a sequence number. The later position wins.
//   - The version of a record is the position at which it was first proposed. A leader may propose
//     the same record again, which gives it a later position but keeps its version. The conditions
//     of writes compare versions.
//   - An acceptor votes for a record by storing the leader's proposal of it. A record is chosen
//     once a quorum has voted for it.
//   - To purge a tombstone is to remove it once every owner has it. Each purge raises the purge
//     generation, by which acceptors recognize messages that were delayed past it. The generation
//     is also at least the version of each purged tombstone.
//   - A floor is a position at or below which all records with one key prefix count as deleted; see
//     package floor. Floors serve the evictions of a cache bucket, and flushes. A flush is a
//     command such as FLUSHDB that deletes all keys with a prefix, and is unrelated to a memtable
//     flush.
//
// # Protocol
//
// Only the leader proposes in its round, so it knows which values were chosen. A write therefore
// takes one round trip, and a read only has to confirm that the round is still current. For the
// messages, see compare-and-set.txt and leader-change.txt in
// replication/internal/core/testdata/traces. invariants.go states what always holds.
//
// A leader learns the record of a key from a majority, until a majority has reported the same
// Merkle root as its own replica. From then on it reads its own store; see ownstore.go.
//
// A record that arrives through repair does not count as a vote, because it may never have been
// chosen. A replica that has lost its disk does not vote until it has copied all records from
// enough replicas that every majority includes one of them; see [AcceptorRecovery].
//
// # Transactions
//
// Records of different keys are not chosen atomically. A transaction that has several keys and
// writes therefore uses the partition's commit record, a register under [CommitKey] whose value
// lists writes with their versions. The transaction is committed once that record is chosen, which
// takes one round trip and is shared by concurrent transactions. The leader then applies each write
// to its key's own register, and replaces the commit record with a tombstone. The rules are
// assertions in invariants.go, and have these purposes:
//
//   - A transaction is evaluated on chosen records that have not expired. Its keys stay locked, so
//     they are unchanged when it commits.
//   - Only a commit record changes a key that has an entry, so applying one again is safe.
//   - A new leader proposes the commit record again, which completes a transaction that a minority
//     has stored, or ensures that it never takes effect.
//   - The first commit record is a tombstone, which acceptors report with their promises. A leader
//     thus knows whether to recover one, and partitions without transactions do not pay for it.
//
// A transaction on one key is an ordinary change. One that writes nothing needs only a Confirm.
//
// A transaction across partitions adds intents and marks to the commit record; see intent.go,
// decision.go and package twophase.
//
// The commit record also holds the floors with which eviction and flushing remove many keys at
// once; see remover.go.
//
// Acceptors with a full disk keep reads and deletions available; see diskfull.go.
//
// # Requirements on the caller
//
// The package is deterministic. It performs no I/O, uses no clock and no randomness, and its types
// are not safe for concurrent use. The caller must:
//
//   - make the promise and the records durable before a replica responds, whenever
//     [AcceptorState.Respond] requires it;
//   - use a different [Leader.Proposer] for each incarnation of a node, even after the loss of a
//     disk;
//   - end the round when the replicas change, and require majorities of both the old and the new
//     replicas while a partition moves;
//   - replicate the commit record like any other record, and never purge its tombstone.
//
// TestRules, TestTransactionRules, TestOwnStoreRules and TestFloorRules run scripted schedules that
// depend on these rules. They break the requirements on the caller to show the resulting failures.
// The seeded bugs in cmd/kvprove/museum do the same for the rules of the leader.
package cas
