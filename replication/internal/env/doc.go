// Package env is the environment in which the subsystems of a cluster member run: the time of the
// current step, the topology, the links to peers, operations and their timers, peer messages and
// counters. A subsystem acts only through [Env.Send], [Env.Do] and [Env.Respond], which append
// effects to the current step, so a whole cluster can be simulated deterministically.
//
// Env is a concrete struct, because indirect calls would slow down every request. Each shard of a
// member has its own; see [View]. The package also defines [Mode], the interface of a replication
// mode.
package env
