// Package replica implements the storage of a cluster member: the layout of its keys, and every
// operation that reads or writes them.
//
// The member's event loop must not block, so it describes each storage operation as a [Work]. A
// worker goroutine executes it with [Replica.Do], syncs the [Store] if Do asks for that, and
// returns the Work to the event loop. This package sends no messages and reads no clock.
//
// An object is written in one batch with everything derived from it: its Merkle leaf, its hints,
// and its entries in the tombstone and expiry indexes. A crash therefore never leaves them
// inconsistent. keys.go specifies the key layout.
package replica
