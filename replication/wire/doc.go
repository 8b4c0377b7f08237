// Package wire defines the requests and responses of kvd's client protocol and their encoding. It
// is shared by the server and the Go client. To implement a client in another language, see
// docs/reference/protocol.md. The package is not part of the stable API; applications use
// [kvd/replication/client].
//
// # Format
//
// A request is a [Kind] byte followed by the arguments of that kind. A response is a [Status] byte,
// 0 for success, followed by a body. Numbers are unsigned varints in their shortest form. A field
// is a length, encoded as such a number, followed by that many bytes. Trailing bytes are an error.
//
// A put of the key "k" and the value "v" with durability Sync (0), and its response:
//
//	03 00 01 6b 01 76
//	00
//
// A get of "k", and its two possible responses, the value "v" and not found:
//
//	02 01 6b
//	00 76
//	01
//
// A message is at most [MaxMessageBytes] long. Decoders check every length against the bytes that
// are present, and limit the number of elements. Decoding a message therefore takes at most a few
// times its size in memory, plus 2 MiB (12 MiB for a transaction).
//
// # Members requests between nodes
//
// Besides the changes that the manual lists, nodes send each other these:
//
//   - confirm-empty precedes the bootstrap of nodes that have a member list. Only a node that has
//     no data and waits for its cluster accepts it. Its response has "level", the highest feature
//     level that it allows, and "disk", the ID of its disk; version 1.2 omits both. The first
//     topology records those disks at level 11, and the member list has them until the bootstrap is
//     complete.
//   - The dry run of a join returns "topology" if the node may start without the change, because
//     only its empty disk is new.
//   - holding counts the keys that the receiver has in "bucket". At level 11, a member that changes
//     a rule adds "thorough", and continues at the partition "next" of the response by sending it
//     as "from". With "purge", the receiver deletes the objects without a value, provided that the
//     bucket is closed and the request has its epoch. It ignores these three fields in the request
//     of a client. With "purge_expired", it treats all expired values as deleted.
//
// Members publish the claim of a former cluster in the setting claimed-by, and the dismissed
// cluster IDs in kept-over.
//
// # Clients of version 1.2
//
// The fields takes_attempts and takes_spans of a Ring are always true, because such a client needs
// them. A refusal has status 12 and a prefix in its text, instead of a status of its own, because
// such a client would report a write with an unknown status as having an unknown outcome.
//
// # Concurrency and errors
//
// The package has no mutable global state. Decoded values alias the message. An invalid message
// yields a [MessageError]. [AppendError], [AppendOpError] and their forms for writes encode an
// error as a response, and [DecodeResponse] turns the response back into an error that matches the
// same sentinel or type. Some errors share a status and differ only in their text. [Cause] decodes
// those, so that no other package needs to examine the text of a response.
//
// # Adding a request
//
//  1. In request.go, add a [Kind], increase Kinds and extend kindNames.
//  2. For a request to a single node, define its fields in the same file, and handle it in
//     Node.execute of package node.
//  3. For a cluster request, define its fields in op.go, list its kind in Cluster.Call, and
//     dispatch it in shardOfOp and Shard.serve. If a standalone node must also serve it, list its
//     kind in Node.Call and handle it in replication/node/standalone_request.go.
//  4. Give the kind a rule in replication/server/internal/gate/rules.go. Without one, it is denied.
//  5. Add a method to package client, and document the bytes in docs/reference/protocol.md.
package wire
