// Package txnmodel holds an executable model of transactions in one partition of a linearizable
// bucket. It consists of tests only, and shares no code with package cas, which implements the
// protocol.
//
// The model has three acceptors, three keys and the commit record. It runs random schedules with
// competing leaders, leader crashes, lagging replicas, repair, partition moves, tombstone
// collection, expiry and a backup. Each history must be strictly serializable, and so must the
// history that ends with a restore of the backup. For each rule of the protocol, the tests also
// show a schedule that fails without that rule.
//
// The model takes the single-key register as given, because the tests of package cas cover it.
// Phase 1, a Learn, a Confirm, a move and a purge are each one atomic step. An Accept reaches the
// acceptors one at a time, so a record can remain on a minority and win in a later round.
package txnmodel
