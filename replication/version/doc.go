// Package version tracks causality between the writes to a key, using dotted version vectors. The
// package is not part of the stable API; applications use the causal contexts of
// [kvd/replication/client].
//
// A [Dot] uniquely identifies a write. A [Clock] is a vector clock: it records the dots that have
// been seen. An [Object] is the state of a key on one replica. It consists of a clock and the
// siblings, which are the writes that no other write has replaced. [Merge] combines the objects of
// two replicas:
//
//	merged := version.Merge(local, remote, version.KeepSiblings)
//
// A causal context is an encoded clock that a read returns to the client. A write that carries the
// context replaces exactly the values that the client read. A write returns a context too, which
// leaves out the siblings that its client has not read. See [Context].
//
// The package is deterministic. It performs no I/O, and uses no system clock and no randomness.
// Values may be read concurrently as long as no goroutine modifies them. Decoding invalid bytes
// returns an [ObjectError] or a [ContextError].
package version
