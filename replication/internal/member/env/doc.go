// Package env is the environment in which the subsystems of a cluster member run: the time of the
// current step, the topology, the links to peers, operations and their timers, peer messages and
// counters. A subsystem acts only through [Env.Send], [Env.Do] and [Env.Respond], which append
// effects to the current step, so a whole cluster can be simulated deterministically.
//
// Env is a concrete struct, because indirect calls would slow down every request. Each shard of a
// member has its own; see [View]. The package also defines [Mode], the interface of a replication
// mode.
//
// A step is one call into a shard: it handles some events at a single instant, [Env.Now], and
// returns effects. An [Operation] is an activity that spans several steps, such as a client
// request. Unless a name says otherwise, a time.Duration that denotes a point in time is the
// monotonic time since the node started. Package replica defines the terms of storage.
//
// # Terms
//
//   - A shard is a part of a member's logic that runs independently of the others. The control
//     shard runs gossip, the topology and all background work. Each of 16 data shards coordinates
//     the client requests for some partitions. Stateless shards serve the requests of other
//     coordinators. See shard.go.
//   - The topology lists the members, the owners of each partition and the cluster's settings.
//     [Env.Place] is the placement that follows from it. Package topology defines the version,
//     epoch, generation, feature level and disk IDs of a topology.
//   - The partition epoch (Place.EpochOf) is the epoch in which the owners of a partition last
//     changed. The writers of a partition (Place.Writers) are its owners or, during a move, both
//     its old and its new owners.
//   - An incarnation is a number that increases with each start of a node.
//   - Work is a storage operation (replica.Work). Its result arrives as an event of a later step.
//
// # Adding a replication mode
//
// The interface is internal, so a mode must be part of this repository. A minimal example is in
// replication/cluster/testdata/singleowner.
//
//  1. Create a package under replication/internal with a [ModeSpec]. It declares which keys the
//     mode serves, and whether it has inline reads, batches and transactions.
//  2. In Routes, return the handlers of the mode's peer messages and storage results. Give these
//     numbers that no other mode uses, starting at [FirstModeKind] and [FirstModePurpose]. Such a
//     message has a key and a body, and is delivered only if both nodes agree on the owners of the
//     key's partition.
//  3. In Start, register an operation with [Env.Begin] and set its deadline with [Env.WakeAt]. Use
//     [Env.Send] for peer messages and [Env.Do] for storage work. End each request with one call to
//     [Env.Respond] or [Env.Reject]. Call Guards.Gate.MayBegin before a write, and
//     Guards.CatchUp.ReadsCount before you rely on a local read. To store state other than objects,
//     submit a replica.Job.
//  4. If the mode keeps state between requests, update it in OwnersChanged, RulesChanged and Tick.
//  5. Run the mode in the simulator by listing it in sim.Setup.Modes, as core/modes_test.go does.
//  6. Import it and add it to the list in core/modes.go, the only existing file that changes.
//
// A mode that stores ordinary objects shares anti-entropy, rebalancing, tombstone garbage
// collection and scans with the quorum mode. A scan is guaranteed to return a write only if it
// reads a replica that acknowledged the write.
//
// All members must run the mode before a bucket uses it, which takes a feature level and a bucket
// rule; see package ring.
package env
