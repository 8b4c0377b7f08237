// Package attempt lets the sender of a linearizable write find out what became of it after the
// partition leader has failed. The sender is the Go client, or the node that received the write. It
// never repeats an attempt, which is one transmission of the write. It asks about it, and makes a
// new one if it was not applied. See package cas for the Paxos terms, such as round, position and
// Accept.
//
//   - An attempt has a unique ID and a [Ticket], which is a position in the partition's order of
//     proposals. It may run only in the ticket's round and after that position, wherever it is
//     forwarded. Responses bring new tickets.
//   - Each Accept has a [Note] for each new version: the version that it replaces, and the IDs and
//     responses of its writes. Acceptors keep notes in memory, even if they reject the Accept.
//     Large responses have memory of their own; see [Results].
//   - An inquiry is the same request with the same ID and ticket. The leader decides it only in a
//     later round, after the key's record has been chosen in that round. The attempt can then never
//     take effect.
//   - The leader follows the notes of any acceptors from the current version back to the ticket;
//     see [Search]. If the ID is on that chain, it returns the noted response. If it is not, the
//     attempt was not applied. A gap leaves the outcome unknown, so losing notes is always safe.
//   - A chain may end at a key without a record only if the partition has purged no tombstone
//     from after the ticket, and no floor has removed such a record; see [Search.IsNotApplied].
//   - A transaction on several keys is noted on the chain of the commit record.
//   - An invocation, such as a Redis script, writes through a transaction that has its ticket and
//     its response. That is noted on the chain of the invocation's key or of the commit record.
//
// None of this depends on a clock, and nothing is stored on disk. The package performs no I/O.
package attempt
