// Package replica implements the storage of a cluster member: the layout of its keys, and every
// operation that reads or writes them.
//
// The member's event loop, which is also called the core, must not block. It therefore describes
// each storage operation as a [Work]. A worker goroutine executes it with [Replica.Do], syncs the
// [Store] if Do asks for that, and returns the Work to the event loop. Work outside the request
// path is a [Job]. This package sends no messages, and takes the time from its callers, except to
// limit a wait or a long read.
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
// partition.mu is acquired before any other lock. Only an ingestion holds it for several partitions
// at a time; see ingest.go. policy.go defines how the policy of a bucket affects the storage of its
// objects, and disk.go which writes a full or stalled disk refuses.
//
// An object is written in one batch with everything derived from it: its Merkle leaf, its hints,
// and its entries in the journal and in the tombstone and expiry indexes. keys.go specifies the key
// layout.
//
// A replica accepts siblings that total at most (8 MiB - 64 KiB) / max(N, 3), where the 64 KiB are
// reserved for the vector clock. The values that N disconnected replicas have accepted therefore
// still fit into one object, and thus into one message, when they are merged.
//
// # Terms
//
// Package version defines objects, siblings, dots and actors. Package ring defines partitions,
// owners and placements. Package cas defines Paxos records, rounds, promises and commit records. In
// short:
//
//   - An object is all that is stored for one key: a vector clock, and the concurrent values or
//     tombstones, which are its siblings. Its digest is a hash by which replicas compare it.
//   - A dot identifies one write by an actor and a sequence number. An actor is one incarnation of
//     a node.
//   - A bucket is the keys with the same name before their first '/'. Keys without such a name are
//     in the unnamed bucket. The rule of a bucket sets its conflict resolution policy.
//   - A key of a linearizable bucket holds a Paxos record. Its position (cas.At) orders it among
//     the proposals of its partition.
//   - The commit record of a partition lists the writes of committed transactions until they have
//     reached their keys; see commitrecord.go.
//
// This package adds the following terms:
//
//   - An incarnation is a number that increases with each start of a node. It keeps the node from
//     assigning a dot twice; see incarnation.go and actor.go.
//   - The disk ID is a number that identifies a data directory; see lsm.Hooks.DiskNumber. A stored
//     record with another disk ID has come from a copy, such as a backup, and may be outdated.
//   - A fallback replica stores a write, with a hint, in place of an owner that is unreachable.
//   - The partition epoch (Work.Epoch) is the topology epoch in which a partition's replicas last
//     changed. A fence rejects Work from an earlier one, which is stale; see topology.go.
//   - A write is visible once reads return it, and durable once it has been synced; see
//     [IsVisible]. To stage a change is to add it to a batch that has not been applied yet.
//   - A stream copies a partition from another node, one page of objects at a time; see stream.go.
//   - The purge generation of an acceptor increases whenever tombstones of Paxos records are
//     purged. It keeps a delayed message from resurrecting their keys.
//   - A floor acts as one tombstone for the older Paxos records with a prefix; see floor.go.
//   - A legacy object is a client's object under the key of a commit record, from a release without
//     transactions; see legacyobject.go.
//   - A remote object is in an SSTable in an object store such as S3, which is unrelated to the
//     type objectStore. Its stub is its local summary; see stub.go.
package replica
