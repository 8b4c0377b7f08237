// Package mirror keeps a key prefix of one cluster or standalone node, the target, equal to that of
// another, the source. It is a client of both, and implements kvd mirror.
//
// A mirror does not replay writes. It follows the change feeds of both sides, and compares a key
// whenever either side changes. If the two differ, it writes the target with the causal context or
// the revision of its read. Every difference begins with a change, and every change is followed by
// a comparison. The mirror therefore needs no lock or lease on the target. A delayed write, a write
// by another client, or a write by a second mirror process is just another change, and the next
// comparison corrects it.
//
// A feed returns batches of events, and each event has the latest state of a key that has changed.
// A cursor is a position in a feed. A round is one request for a batch. It is current if the
// batches so far reflect every write that was acknowledged before it began; see
// client.Changes.IsCurrent. A feed that has lost its history reports a reset. The mirror stores its
// cursors and its status in a key of the target, its record. The status includes CompleteAt, the
// time up to which the target is complete. A promotion ends the mirror for good, so that
// applications can write the target.
//
// These invariants hold:
//
//   - Each key is equal on both sides, or has a change after one of the saved cursors. Any pair of
//     cursors that was ever saved is valid, so a lost update of the record only repeats work.
//   - If the source acknowledged a write before CompleteAt, at a strict quorum or in a linearizable
//     bucket, then the target has received that write or a later state of its key.
//   - A key is deleted only after a successful read of the source has returned no value.
//   - Nothing is copied from a source that has been restored or recreated, or that may have lost
//     data, until the operator accepts it.
//
// # Resets and losses
//
// After a reset, a feed sends all keys that exist on its own side. It has no event for a key that
// was deleted during the lost history. Such a key differs only if the other side still has it, so
// the mirror must also compare the keys of the other side:
//
//   - After a reset of some partitions, it scans those partitions on the other side, and only then
//     advances the cursor beyond the reset.
//   - After a reset of all partitions, it begins both feeds anew, as for the first copy, because
//     the scans of a feed can be resumed and do not delay new changes.
//
// A source that has lost data looks like one whose keys were deleted. To detect a loss, the mirror
// records the disks of the source and the position of each disk's journal, the log of changes
// behind the feed. It checks them before it changes the target. A replaced disk is repaired from
// the other replicas. The mirror cannot rule out a loss if a majority of a partition's disks, or
// all members, were replaced and it has not seen those repairs between the replacements.
//
// # Hash tags
//
// In a linearizable bucket, the mirror holds the changed keys of a hash tag until it has their
// states at one moment, and writes them in one transaction. The parts of a large collection and the
// records of idempotency keys count as keys of their tag. There are two ways to such a moment:
//
//   - The tag is quiet: a current round of the source, which began after the mirror had read all
//     held keys of the tag, has no event for it. The held states are then those at the beginning of
//     that round.
//   - The tag stays busy. The mirror then asks the source for a capture, which records the writes
//     to the tag for a while. Applied on top of the held states, they yield the states at one
//     moment; see client.MirrorFeed.Capture.
//
// A second mirror process may have copied a later state meanwhile, which must not be overwritten.
// The transaction is therefore conditional on the revisions of the keys in the target. For the keys
// that came from the feed, and not only from a capture, those revisions were read before the chosen
// moment. Copying a later state changes them, and the transaction fails.
//
// If the changes exceed a transaction or the memory for held keys, the mirror first records the tag
// as inconsistent, and then writes them in pieces.
//
// A tag that changes constantly lags by about a second. Of a large Redis collection, only the
// changed pages are copied. To watch those, the users as which the mirror logs in need their rights
// on the whole bucket, not only on the prefix. Otherwise such a collection blocks its tag, and the
// status of the mirror reports it.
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
