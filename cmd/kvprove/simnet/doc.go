// Package simnet provides a simulated network and clock for deterministic tests. A simulation runs
// in one goroutine, in virtual time, and in an order that depends only on the seed. Two runs with
// the same seed are identical, which [Net.Hash] can verify. The package is not part of the stable
// API; applications test with [kvd/replication/server].
//
// A [Net] is a queue of events ordered by time. [Net.After] schedules an event, and [Net.Run]
// executes events up to a given time. [Net.Send] schedules the delivery of a message. Messages can
// be delayed, lost, duplicated or reordered, and a link can be cut in one or both directions.
//
//	n := simnet.New(seed)
//	n.Cut("a", "b") // messages from a no longer reach b
//	n.Send("b", "a", msg, func(msg []byte) { ... })
//	n.Run(time.Minute)
//
// The package does not model nodes. To simulate a crashed or paused node, the caller drops or
// queues the messages that arrive for it. A Net is not safe for concurrent use.
package simnet
