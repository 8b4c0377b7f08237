// Package client is the Go client for kvd. It does not link the storage engine.
//
// Most programs use a [ClusterClient], which works with both a cluster and a standalone node. It
// routes each request to a replica of the key, and supports consistency levels, siblings, expiry
// and conditional writes. A [Client] talks to one specific node, and also has administrative
// requests such as flush, checkpoint and scrub.
//
// # Example
//
// Package kvd/replication/connect creates a ClusterClient from a URL:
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
// Reads and writes use the consistency level [Quorum] by default.
//
// # Siblings
//
// Concurrent writes to a key are kept side by side as siblings, so a read can return several
// values. To resolve them, write the value to keep with the causal context that the read returned.
//
// A bucket is the part of a key before the first slash, and can select a different rule. A
// last-write-wins bucket keeps only the latest value. A linearizable bucket orders all writes to a
// key, and is required for [ClusterClient.PutIf], [ClusterClient.DeleteIf], [ClusterClient.Add] and
// [ClusterClient.Update].
//
// # Concurrency
//
// Both clients are safe for concurrent use. Share one client among goroutines, because concurrent
// requests are batched on the same connection.
//
// # Errors
//
// Test errors with errors.Is and errors.As, not by their text. The most important ones are:
//
//   - [ErrInDoubt]: the outcome of a write is unknown. It may or may not have taken effect.
//   - [UnavailableError]: too few replicas are reachable. A write was not started.
//   - [ErrOverloaded], [ErrDraining]: the node rejected the request. It is safe to retry.
//   - [ErrCondition]: the condition of a write was not met. See [ConditionError].
//   - [ErrBadRequest]: the request is invalid. Nothing was executed.
//
// For a missing key, [Client.Get] returns [ErrNotFound], whereas [ClusterClient.Get] returns no
// values and no error. See docs/clients.md for the guarantees of each request and for how to handle
// each error.
package client
