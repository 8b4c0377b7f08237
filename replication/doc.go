// Package replication implements the server side of kvd: a standalone node, and a member of a
// Dynamo-style cluster.
//
// To embed a node in a program, call [kvd/replication/server.Open], which combines this package
// with the storage engine and the QUIC transport. To send requests only, call
// [kvd/replication/connect.Dial]. Use this package directly to supply a transport of your own.
//
// A [Node] serves one lsm database to clients. A [Cluster] is one member of a cluster. The cluster
// hashes keys to the partitions of a ring, and stores each partition on N replicas. Members learn
// through gossip which nodes are down, and keep accepting writes meanwhile. Each request chooses
// its consistency level: the number of replicas that must respond to a read (R) or acknowledge a
// write (W). [kvd/replication/internal/dynamo] names the source file of each technique.
//
// # Example
//
// Neither type opens a network connection. Both are handlers for a transport such as package
// netquic. This code serves a standalone node:
//
//	db, err := lsm.Open("data", lsm.Options{})
//	if err != nil {
//		return err
//	}
//	defer db.Close()
//	identity, err := netquic.EnsureIdentity("identity")
//	if err != nil {
//		return err
//	}
//	server, err := netquic.Listen("127.0.0.1:7400", netquic.Options{Identity: identity})
//	if err != nil {
//		return err
//	}
//	return server.Serve(ctx, replication.NewNode(db, replication.NodeOptions{}))
//
// For a cluster member, call [NewCluster], connect [ClusterOptions].Send and [Cluster.HandlePeer]
// to the peer transport, and call [Cluster.Run].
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
// # Concurrency
//
// [Node] and [Cluster] are safe for concurrent use. They do not own the database; close it after
// the transport and [Cluster.Run] have stopped.
//
// The logic of a cluster member is a deterministic state machine, the core, which is not safe for
// concurrent use. It takes events and returns the effects to perform. Cluster drives the core and
// runs its storage operations.
//
// # Errors
//
// The failure of a request is encoded in its response, and the client decodes it to an error.
// Opening a database that belongs to another node fails with an [IdentityError] or an [OwnedError].
// [Cluster.Gone] reports that a node is no longer a member and must stop.
//
// # Implementation notes
//
// Package internal/core describes the state machine and its shards.
//
// Writes that arrive during a WAL sync are made durable together by the next sync.
//
// Merkle trees are stored in the database. A member rebuilds them if an older binary has run on the
// directory, if the directory was salvaged, or if it contains corrupt files. Meanwhile it serves
// requests and receives hints and read repairs, but takes no part in anti-entropy.
//
// The topology holds the version and hash of the users. A change stores the new users on a majority
// of the voters and then replaces that reference, and members fetch them from any peer. A member
// that knows of newer users but has not received them within 2 seconds refuses all users until it
// has. An administrative change is authorized again when it commits; a forced recovery uses the
// latest users that a surviving member knows.
package replication
