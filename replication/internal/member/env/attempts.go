package env

import (
	"kvd/replication/internal/linear/attempt"
	"kvd/replication/ring"
)

// After a partition leader has failed, the sender of a linearizable write can find out whether its
// attempt was applied. Package attempt explains how. This file gives the shards access to what a
// node keeps in memory for that purpose:
//
//   - A ticket is a position in a partition's order of proposals. An attempt may run only after it.
//   - A note accompanies a Paxos Accept, and lists the IDs and responses of the writes in a
//     version.
//   - A search follows the notes from the current version of a key back to a ticket.

// Tickets returns the latest tickets that this node has issued or received.
func (e *Env) Tickets() *attempt.Table { return &e.shared.tickets }

// maxResultsBytes is enough for the responses of a thousand writes in flight, with 10 KB each, for
// each of three leaders.
const maxResultsBytes = 32 << 20

// KeepNotes stores the notes of an Accept from a leader. Without their large responses, all notes
// take at most 1/64 of the memory budget, and at most 8 MiB, which is several seconds of writes at
// the highest rate. The large responses take at most 1/32.
func (e *Env) KeepNotes(leader ring.NodeID, part ring.Partition, notes []byte) {
	// With the limit 0, Abridge omits all large responses, which have a store of their own.
	// BackgroundBytes is 1/8 of the memory budget.
	short := attempt.Abridge(notes, 0)
	if len(short) < len(notes) {
		limit := min(maxResultsBytes, e.Config.BackgroundBytes()/4)
		e.shared.results.Add(leader, part, notes, limit)
	}
	limit := min(attempt.MaxNotesBytes, e.Config.BackgroundBytes()/16/DataShards)
	e.shared.notes[ShardOf(part)-1].Add(part, short, limit)
}

// FollowNotes advances a search through the notes of this node.
func (e *Env) FollowNotes(part ring.Partition, search *attempt.Search) {
	e.shared.notes[ShardOf(part)-1].Follow(part, search, &e.shared.results)
}

// TrackInvocations makes this node forward invocations as attempts. An invocation is a command that
// runs at the partition leader, such as a Redis script. It is safe for concurrent use.
func (e *Env) TrackInvocations() { e.shared.tracksInvocations.Store(true) }

// TracksInvocations reports whether TrackInvocations has been called.
func (e *Env) TracksInvocations() bool { return e.shared.tracksInvocations.Load() }
