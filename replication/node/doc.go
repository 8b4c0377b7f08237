// Package node serves client requests from one lsm database, either as a standalone node or inside
// a member of a cluster. It is not API: it is importable for package server and the kvd command,
// and may change in any release. To embed a node, call [kvd/replication/server.Open].
//
// A standalone [Node] serves every request from the store of package internal/standalone. Inside a
// member, the Node serves what involves no other member, such as the status, checkpoints and
// eviction, and sees the cluster through a [Member].
//
// A Node opens no network connection. It is a handler for a transport such as package netquic:
//
//	server, err := netquic.Listen("127.0.0.1:7400", netquic.Options{Identity: identity})
//	if err != nil {
//		return err
//	}
//	return server.Serve(ctx, node.New(db, node.Options{}))
//
// The failure of a request is encoded in its response, and the client decodes it to an error.
// Writes that arrive during a WAL sync are made durable together by the next sync.
package node
