// Package checkpoint takes the checkpoints of all members for the backup of a cluster.
//
// A checkpoint is a copy of one member's database at one moment. A restore keeps the latest record
// of each key from all checkpoints. That yields whole transactions only if two conditions hold
// between the first checkpoint and the last:
//
//   - No transaction commits. A commit changes the commit record of its partition; see
//     package cas.
//   - No tombstone is purged. The deletion could otherwise be missing from the later checkpoints,
//     while an earlier one still has the deleted value.
//
// Members therefore take their checkpoints as a set, within one pause of their Paxos acceptors.
//
// Each member asks for its checkpoint when it begins its part of a backup; see [Service.Use]. The
// first one to ask coordinates an attempt, which has these steps. It starts each step only when all
// members have completed the previous one:
//
//  1. reserve: the member takes part in no other attempt.
//  2. flush: the member flushes its memtables, which keeps the pause short.
//  3. pause: the member stops accepting commit records and purging tombstones.
//  4. take: the member determines the contents of its checkpoint.
//  5. resume: the member ends the pause, and confirms that it was not interrupted.
//  6. keep: the member keeps the checkpoint until its part of the backup is uploaded.
//
// The reservation and the pause are leases, so a coordinator that fails cannot block transactions
// for long. Safety does not depend on clocks: a member whose lease has expired, that has restarted,
// or whose topology has changed fails step 5, and the attempt is repeated.
//
// Members that cannot be reached are left out, and are not paused. They cannot commit in a
// partition unless they are a majority of its owners. Such a member cannot join the set later
// ([ErrTooLate]), so the backup is incomplete. Each part of a backup records the ID of its set, so
// that parts of different sets never count as one complete backup.
package checkpoint
