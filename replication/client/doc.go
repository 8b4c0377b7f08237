// Package client is the Go client for kvd. It does not link the storage engine.
//
// Most programs need only Get, Put and Delete of a [ClusterClient], which package
// [kvd/replication/connect] creates from a URL:
//
//	c, err := connect.Dial(ctx, "kvd://10.0.0.1:7400?tls=certs")
//	if err != nil {
//		return err
//	}
//	defer c.Close()
//
//	key := []byte("greeting")
//	v, err := c.Get(ctx, key, client.ReadOptions{})
//	if err != nil {
//		return err
//	}
//	// Replace exactly the values in v.All.
//	_, err = c.Put(ctx, key, []byte("hello"), client.WriteOptions{Context: v.Context})
//
// A ClusterClient works with both a cluster and a standalone node. It routes each request to a
// replica of the key, at the consistency level [Quorum] by default. A [Client] talks to one
// specific node, and also has administrative requests such as flush, checkpoint and scrub.
//
// # Siblings
//
// Concurrent writes to a key are kept side by side as siblings, so a read can return several
// values. To resolve them, write the value to keep with the causal context that the read returned.
//
// A bucket is the part of a key before the first slash, and can select a different rule. A
// last-write-wins bucket keeps only the latest value. A linearizable bucket orders all writes to a
// key, and is required for [ClusterClient.PutIf], [ClusterClient.DeleteIf], [ClusterClient.Add],
// [ClusterClient.Update] and [ClusterClient.Transact].
//
// # Concurrency
//
// Both clients are safe for concurrent use. Share one client among goroutines, because concurrent
// requests are batched on the same connection.
//
// # Routing
//
// A ClusterClient fetches the ring from any of its seed addresses. It falls back to those addresses
// if the ones in the ring are unreachable, because every node can coordinate every request.
//
// The client records the ID of the first cluster that it reaches, and rejects a node of another
// cluster even if its certificate is valid. It also rejects the nodes of a copy that was restored
// from a backup, except at a seed address, because the cluster may have been restored at its
// original addresses. A new client waits up to 250 ms to verify that its first five seed addresses
// belong to one cluster. It waits up to 1 s if the first node reports fewer members than there are
// seed addresses, because that node may have bootstrapped a separate cluster.
//
// A standalone node behaves like a cluster with one replica, but Ring and Members return
// [ErrNoCluster]. The client keeps working when the node is converted to a cluster. It needs the
// cluster's certificates to connect to nodes that join later.
//
// A Client has no causal contexts, expiry, conditions or counters. On a member of a cluster, its
// requests run at QUORUM, and Get returns the newest sibling.
//
// # Timeouts and retries
//
// If the context has no deadline, a ClusterClient uses its Timeout and a Client uses
// netquic.Options.CallTimeout. Both default to 10 s. A member works on a read or write for at most
// one minute.
//
//   - A ClusterClient tries the next node if a node is unreachable, rejects the request, or has
//     sent no packet for 100 ms plus two round trips. A read also moves on after 0.4 s without a
//     response, and that wait doubles with each attempt up to 12.8 s. Neither limit applies to a
//     standalone node.
//   - After every node has failed or is overloaded, it pauses for a random time that doubles from
//     about 15 ms to about 0.5 s. A Client returns an overload error without retrying.
//   - If a write gets no response, the client repeats it in such a way that a late first attempt
//     cannot undo later writes. In a linearizable bucket, it first asks another node whether the
//     write has taken effect. The same holds for each write of PutAll, PutEach and DeleteRange.
//   - A node may respond that it has reached no other replica. Once per call, the client treats
//     that like a missing response.
//   - A node that is several times slower than all others is tried after them.
//   - If too few replicas are reachable, the request is retried until its deadline or until
//     ClusterClient.UnavailableTimeout.
//   - A node that does not respond to a connection attempt delays a request by at most 0.5 s. Later
//     requests try the other nodes first.
//   - If a node is not running or its name does not resolve, a Client retries until the deadline,
//     as does a ClusterClient that has not reached any node yet. Permanent errors are returned
//     immediately.
//
// GetAll, GetEach, PutAll and PutEach have at most 1,024 keys or about 4 MiB in flight, and writes
// have less on a slow link. A node responds to a multi-key request when all of its keys have
// finished, so a write that stalls until the deadline leaves no time to retry the others. A key
// that was rejected temporarily then fails with that error, and is safe to send again. PutAll
// normally replicates the pairs of one partition together, and proceeds at the speed of the slowest
// responsive replica. In linearizable buckets it does neither.
//
// # Errors
//
// Test errors with errors.Is and errors.As, not by their text. Package lsm exports the same storage
// errors, Batch type and durability classes. For a missing key, [Client.Get] returns [ErrNotFound],
// whereas [ClusterClient.Get] returns no values and no error.
//
// [ErrInDoubt] means that a write may have taken effect, or may still do so. An [InDoubtError] also
// reports how many replicas are known to have it. docs/go.md explains which requests are safe to
// repeat. If a Put takes effect twice with the same causal context, a read returns its value once.
// With a Client and concurrent writers, read the key before you repeat a write.
//
// These failures are temporary. The write was not applied, unless the error also matches
// ErrInDoubt:
//
//   - [UnavailableError]: too few replicas responded. Retry later or at a lower level.
//   - [ErrOverloaded], netquic.ErrOverloaded: the node is short of memory, too many requests are in
//     flight, write throttling would exceed the deadline, or a write has waited too long for a
//     leader. Reduce concurrency or retry later.
//   - [EpochError]: the client's ring is out of date. A ClusterClient refreshes it and retries.
//   - [ErrDraining]: the node is shutting down or has not been accepted as a member. A
//     ClusterClient tries another node.
//   - [ErrDiskFull], [ErrSuspended], [ErrReadOnly]: the node does not accept writes. Use another
//     node or retry later.
//   - [ErrClock]: the write sets an expiry time, and every node that was tried distrusts its clock.
//     Correct the clocks that the message names.
//   - netquic.CallError: no response arrived. Retry.
//   - Any other [RemoteError], such as a timeout on the node or an engine error. Retry.
//
// These requests were rejected and have written nothing:
//
//   - [ErrUnauthenticated], [ErrDenied]: the credentials are missing or invalid, or the user lacks
//     a permission. The bounds of a scan must lie within the user's prefixes. GetEach and PutEach
//     report ErrDenied only for the keys that are not allowed.
//   - [ErrCondition]: a condition was not met. See [ConditionError] and [CheckError].
//   - [ErrNotLinearizable]: a condition, counter or transaction needs a linearizable bucket.
//   - [ErrTooManySiblings]: the siblings are too many or too large. Read the key, and write it with
//     the causal context of that read. If the read fails too, read at level [One].
//   - [ErrBadRequest]: for example, the level exceeds the number of replicas, the causal context
//     belongs to another key or cluster, or Client.Scan was sent to a cluster. [BatchError],
//     [ErrCrossTag], [ErrTxnTooLarge] and ErrTxnUnsupported match it.
//   - [ErrTxnUnsupported]: the cluster has not reached the feature level that the request needs.
//     Upgrade and start all nodes. The same holds for ErrCrossTag.
//   - [ErrNoNumber], [ErrOverflow]: the value is not an integer, or the sum does not fit in 64
//     bits.
//   - [ErrIdempotencyKeyReused]: a different request has used the idempotency key.
//   - [ErrFuture]: IfVersion names a version that has not been issued yet.
//   - [ExpiryError], [SeveralError]: the expiry time is invalid, or Expire found siblings.
//   - [KeySizeError], [ValueSizeError], [BatchSizeError], [ApplySizeError]: the key is empty, or
//     the key, value or batch is too large.
//
// These errors need an operator:
//
//   - [CorruptError]: the stored data is corrupt. A cluster tries the other replicas first.
//   - [ErrOtherCluster]: the seed addresses belong to different clusters, or the cluster was
//     recreated. Correct the addresses and create a new client.
//   - PinMismatchError, UnknownServerError, CertError, ErrCertRefused and ErrWrongProtocol of
//     package netquic: check the keys, certificates and versions.
package client
