// Package core is the logic of a cluster member, as a deterministic state machine that consumes
// events and returns effects. It starts no goroutines, reads no clock, performs no I/O, and takes
// randomness only from its configuration. Every peer message enters through it. A whole cluster can
// therefore be simulated reproducibly in one goroutine (package sim), and cluster.Cluster is
// the shell that runs it on a real network and disk.
//
// The files in testdata/traces show the protocols between members, message by message.
//
// # Shards
//
// The core is divided into shards, so that no single lock limits a node:
//
//   - 16 data shards, by partition, each with its own lock. They handle client requests, the
//     responses of their replicas, their timers, and Paxos leaders. The ID of an operation contains
//     the number of its shard.
//   - One control shard with its own lock. It handles gossip, the topology, hints, repair,
//     rebalancing, expiry, watchers and the recovery of Paxos acceptors.
//   - One stateless shard for each batch in progress, without a lock. It handles reads, writes and
//     Paxos proposals from other coordinators.
//
// The control shard publishes its state as an immutable view at the end of a step, before the
// effects of that step are performed. The other shards load the view once per step, so the outcome
// is the same as under one lock. They change the control shard's state by posting a task to it. A
// new topology is in all data shards before the node stores or reports it.
//
// Shards have no goroutines of their own. The goroutine that receives a batch runs the shards in
// turn, and then sends the messages of all of them together. If processors are idle, it divides a
// large batch among several goroutines. [Core.Step] runs the shards in a fixed order. The simulator
// also runs them in random order, and while the control shard is in the middle of a step.
package core
