// Package twophase is the coordinator of a transaction whose keys are in several partitions. It
// performs no I/O and has no clock. Package linear runs it, and package cas keeps its durable state
// in the commit records of the partitions.
//
// # Protocol
//
// The request goes to the leader of one partition, its home, like any transaction. That leader
// coordinates, in one or more tries:
//
//  1. It opens a decision in its memory, under a new ID.
//  2. It prepares the other partitions in parallel. Each evaluates its share of the checks and
//     reads, assigns versions to its writes, and stores an intent. That locks all those keys, also
//     the ones that are only read.
//  3. It decides: one commit record of the home has the home's own share, and a mark. This is the
//     commit point, so the response follows. It is noted like that of any write, so a client that
//     loses the coordinator finds the outcome by an ordinary inquiry; see package attempt.
//  4. It sends a Commit to the other partitions, and forgets the mark once each has chosen a
//     commit record without its intent. A new leader of the home does so for the marks that it
//     recovers.
//
// Any failure before the mark is proposed aborts the try. Afterwards the coordinator sends no
// Abort, because a later leader may still find the mark.
//
// A partition whose intent remains sends a Settle to the home. The leader there responds that the
// transaction has committed if it has the mark, and that it is aborted if it has no decision. A
// decision ends with its round, so that response is final. No step depends on a timeout.
//
// # Contention
//
// A write waits for any intent on its key, and a read for one that writes the key. A Prepare or a
// Decide may hold locks elsewhere, so it waits only for a younger transaction, and otherwise ends
// its try (wait-die). The next try keeps its age, so the oldest transaction succeeds. It prepares
// the contended partition first, where it can wait its turn because it holds nothing.
//
// The keys of the home are never locked across a round trip. Transactions that share a hot key in
// their home therefore share commit records.
//
// # Readers of commit records
//
//   - A settled read avoids the keys that an intent writes; see package settled.
//   - A scan waits for the intents that it finds first; see package quorum.
//   - The journal of the change feed lists their keys, and the watcher's reads wait.
//   - A restore applies an intent if its home has the mark; see package offlinemerge.
//   - A flush or an eviction waits for all intents of its partition.
package twophase
