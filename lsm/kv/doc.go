// Package kv defines the types that the storage engine shares with network clients: size limits,
// write batches, durability levels, errors and scrub reports. It does not depend on the engine, so
// a client program can use these types without linking it.
//
//	var b kv.Batch
//	b.Put([]byte("pear"), []byte("green"))
//	b.Delete([]byte("apple"))
//	err := db.Apply(&b, kv.Sync)
//
// A [Batch] is not safe for concurrent use. [Durability] describes which failures a write survives.
// Errors may be wrapped, so test them with [errors.Is] and [errors.As].
//
// Package kvd/lsm exports the user-facing types and errors under the same names. The manual's
// docs/guarantees.md lists their guarantees.
package kv
