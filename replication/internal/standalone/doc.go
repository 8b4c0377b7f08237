// Package standalone implements the storage of a node that is not a member of a cluster.
//
// A [Store] keeps user data in key order in one lsm database. It provides blind writes, writes with
// a causal context, expiry, versioned keys with transactions ([Txn]), and the online conversion of
// the database to that of a cluster member. The package also decides, from the application ID and
// the keys of a database, whether it belongs to a standalone node or to a cluster member.
//
// The package knows the cluster's key layout (package replica) because a conversion writes it, and
// because both kinds of node share the expiry index.
//
// A key of a linearizable bucket that was stored without a version has version 1 until it is
// written again.
//
// # Terms
//
//   - A pair is a user key with its value. An object is the stored form of all values of a key; see
//     layout.go.
//   - A blind write replaces the object of a key without reading it. The blind format is the
//     compact form of an object that has one value, without an expiry time or a version.
//   - Siblings are values of one key that were written concurrently; see values.go.
//   - A versioned key is a key of a linearizable bucket. A round is the high part of a version; see
//     versions.go. A revision is like a version, but an absent key has one too; see absence.go.
//   - A conversion turns the node into the first member of a cluster. A copy is the cluster's form
//     of an object, which a conversion writes; see convert.go.
//   - A commit is blind, ordered or exclusive, according to the locks that it takes. Writes of
//     versioned keys are ordered; see commit.go.
//   - The expiry index lists the keys with an expiry time by the minute in which they expire. The
//     sweep uses it to purge expired values; see expiry.go.
//   - The reserve is the disk space that the engine keeps for deletes, flushes and compactions; see
//     diskfull.go.
//
// Start reading at store.go.
package standalone
