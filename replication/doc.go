// Package replication has the few server-side types that programs use: the [Status] of a node, and
// [Pairs], which reads the database of a stopped standalone node.
//
// To embed a node in a program, call [kvd/replication/server.Open]. To send requests only, call
// [kvd/replication/connect.Dial].
//
// A standalone node serves one lsm database to clients. A cluster hashes keys to the partitions of
// a ring, and stores each partition on N replicas. Members learn through gossip which nodes are
// down, and keep accepting writes meanwhile. Each request chooses its consistency level: the number
// of replicas that must respond to a read (R) or acknowledge a write (W).
//
// # Guarantees
//
//   - A write that was acknowledged at level W with the default durability is on the disks of W
//     nodes. It is lost only if all of those disks are lost.
//   - A value remains until a write that has seen it replaces it. Concurrent writes are all kept as
//     siblings, except in a last-write-wins bucket, which keeps the later one.
//   - With strict quorums and R + W > N, a read returns the latest acknowledged write, as long as
//     at least one of the W nodes that acknowledged it is up and still has its disk.
//   - After a failure, replicas converge automatically through hinted handoff, read repair and
//     anti-entropy.
//
// See docs/consistency.md for the consistency levels and docs/guarantees.md for the limits.
//
// # Packages
//
// Imports point down this list. Of these packages, only server is API.
//
//	server           a complete node: engine, transport, certificates and discovery
//	cluster          the shell of a member: event loop, storage workers, calls and admission
//	node             one database that serves requests, standalone or inside a member
//	internal/core    the state machine of a member, above the protocols
//	internal/dynamo  Dynamo's protocols; its package comment names the file of each technique
//	internal/linear  linearizable buckets
//	internal/member  what the protocols share
package replication
