// Package mirror keeps a key prefix of one cluster or standalone node, the target, equal to that of
// another, the source. It is a client of both, and implements kvd mirror.
//
// A mirror does not replay writes. It follows the change feeds of both sides, and compares a key
// whenever either side changes. If the two differ, it writes the target with the causal context or
// the revision of its read. Every difference begins with a change, and every change is followed by
// a comparison. Late writes, accidental writes and a second process therefore need no lease.
//
// A feed returns batches of events, and each event has the latest state of a key that has changed.
// A cursor is a position in a feed. A round is one request for a batch. It is current if the
// batches so far reflect every write that was acknowledged before it began; see
// client.Changes.IsCurrent. A feed that has lost its history reports a reset. The mirror stores its
// cursors and its status in a key of the target, its record.
//
// These invariants hold:
//
//   - Each key is equal on both sides, or has a change after one of the saved cursors. Any pair of
//     cursors that was ever saved is valid, so a lost update of the record only repeats work.
//   - The target has received every write that the source acknowledged, at a strict quorum or in a
//     linearizable bucket, before the time in the record, or a later state of its key.
//   - A key is deleted only after a successful read of the source has returned no value.
//   - Nothing is copied from a source that has been restored or recreated, or that may have lost
//     data, until the operator accepts it.
//
// After a reset, a feed sends the keys that exist on its own side, so only the keys of the other
// side remain to be compared. For a reset of some partitions, the mirror scans them there, and
// passes the reset only afterwards. For a reset of all partitions, it begins both feeds anew, as
// for the first copy, because their scans can be resumed and do not delay new changes.
//
// To detect a loss, the mirror records the disks of the source and their journal positions, and
// checks them before it changes the target. It cannot rule out a loss if a majority of a
// partition's disks, or all members, were replaced without the mirror seeing the repairs in
// between.
//
// # Hash tags
//
// In a linearizable bucket, the mirror holds the changed keys of a hash tag until it has their
// states at one moment, and writes them in one transaction. The parts of a large collection and the
// records of idempotency keys count as keys of their tag. There are two ways to such a moment:
//
//   - A current round of the source that began after all reads has no event for the tag. The states
//     are then those at the beginning of that round.
//   - For a tag that stays busy, the source captures its writes; see client.MirrorFeed.Capture.
//
// The transaction checks the revisions in the target. Those of the keys from the feed were read
// before that moment, so it fails if a second process has copied a later state. If the changes
// exceed a transaction or the memory for held keys, the mirror first records the tag as
// inconsistent, and then writes them in pieces.
//
// A tag that changes constantly lags by about a second. Of a large collection, only the changed
// pages are copied. If a user lacks its rights on the whole bucket, such a collection blocks its
// tag, and "kvd mirror status" reports it.
//
// # Files
//
//	command.go   the commands
//	output.go    what they print
//	checks.go    the conditions under which a mirror may run
//	guard.go     detecting that the source has lost data
//	run.go       the loop that applies batches and saves the record
//	feed.go      the goroutine that fetches the batches of one side
//	backlog.go   keys to retry, and the cursors that they hold back
//	copier.go    comparing and writing a set of keys
//	state.go     the comparison of two states, and the cache of the source's states
//	tags.go      copying a linearizable bucket by hash tags
//	held.go      the keys that wait for their tags, and the tags that are inconsistent
//	plan.go      the transactions that write a tag
//	parts.go     the parts of large Redis collections
//	dryrun.go    listing the keys that differ
//	side.go      requests that both sides serve
//	record.go    the record in the target
//	control.go   status, wait and promote
//	versions.go  versions that increase across a promotion
//	newtarget.go a target that has been replaced
//	metrics.go   the Prometheus metrics
package mirror
