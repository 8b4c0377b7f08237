// Package server runs a complete kvd node inside a Go program: the storage engine, replication and
// the QUIC transport. The node can be standalone, bootstrap a cluster, or join one. It drains at
// shutdown, reloads renewed certificates, and can be converted from a standalone node to a cluster
// while it runs.
//
//	node, err := server.Open(ctx, server.Config{Dir: "data"})
//	if err != nil {
//		return err
//	}
//	defer node.Close()
//	go node.Run(ctx)
//	_, err = node.Client().Put(ctx, key, value, client.WriteOptions{})
//
// "kvd serve" is built on this package, so embedded nodes and kvd processes can be members of the
// same cluster, and the kvd command can manage both. The HTTP, Redis and memcached front ends, the
// admin port and backups belong to that command, which adds them through [Hooks].
//
// In the repository, docs/embedding.md introduces the package.
package server
