// Package replica implements the storage of a cluster member: the layout of its keys, and every
// operation that reads or writes them.
//
// The member's event loop must not block, so it describes each storage operation as a [Work]. A
// worker goroutine executes it with [Replica.Do], syncs the [Store] if Do asks for that, and
// returns the Work to the event loop. This package sends no messages and reads no clock.
//
// A [Replica] consists of components that each own their state:
//
//	objectStore      reads, scans and expiry; placement and partition locks   objects.go
//	writer           client writes, merges and streamed objects               write.go
//	hintStore        hints for hinted handoff                                 hint.go
//	treeStore        Merkle trees, in memory and persisted                    merklestore.go
//	tombstoneIndex   tombstone garbage collection                             tombstone.go
//	acceptor         Paxos for linearizable buckets                           acceptor.go
//	voter            the topology register                                    voter.go
//	Journal          the keys that change, for the change feed                journal.go
//	incarnation      the node's incarnation number                            incarnation.go
//
// partition.mu is acquired before any other lock, and for only one partition at a time. policy.go
// defines how the policy of a bucket affects the storage of its objects, and disk.go which writes
// a full or stalled disk refuses.
//
// An object is written in one batch with everything derived from it: its Merkle leaf, its hints,
// and its entries in the journal and in the tombstone and expiry indexes. A crash therefore never
// leaves them inconsistent. keys.go specifies the key layout.
//
// A replica accepts siblings that total at most (8 MiB - 64 KiB) / max(N, 3), where the 64 KiB are
// reserved for the vector clock. The values that N disconnected replicas have accepted therefore
// still fit into one object, and thus into one message, when they are merged.
//
// # Terms
//
// Package version defines objects, siblings, dots and actors. Package ring defines partitions,
// owners and placements. Package cas defines Paxos records, rounds, promises and commit records.
// In addition:
//
//   - An incarnation is a number that increases with each start of a node. It keeps the node from
//     assigning a dot twice; see incarnation.go and actor.go.
//   - A fallback replica stores a write, with a hint, in place of an owner that is unreachable.
//   - The partition epoch (Work.Stamp) is the topology epoch in which a partition's replicas last
//     changed. A fence rejects Work from an earlier one; see topology.go.
//   - A write is visible once reads return it, and durable once it has been synced; see
//     [IsVisible]. To stage a change is to add it to a batch that has not been applied yet.
//   - A stream copies a partition from another node, one page of objects at a time; see stream.go.
//   - The purge generation of an acceptor increases whenever tombstones of Paxos records are
//     purged. It keeps a delayed message from resurrecting their keys.
//   - A floor acts as one tombstone for the older Paxos records with a prefix; see floor.go.
//   - A remote object is in an SSTable in an object store. Its stub is its local summary; see
//     stub.go.
package replica
