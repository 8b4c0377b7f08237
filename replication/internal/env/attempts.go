package env

import (
	"kvd/replication/internal/attempt"
	"kvd/replication/ring"
)

// Tickets returns the latest tickets that this node has issued or received.
func (e *Env) Tickets() *attempt.Table { return &e.shared.tickets }

// KeepNotes stores the notes of an Accept. All notes take at most 1/64 of the memory budget, and at
// most 8 MiB, which is several seconds of writes at the highest rate.
func (e *Env) KeepNotes(part ring.Partition, notes []byte) {
	limit := min(attempt.MaxNotesBytes, e.Config.BackgroundBytes()/16/DataShards)
	e.shared.notes[ShardOf(part)-1].Add(part, notes, limit)
}

// FollowNotes advances a search through the notes of this node.
func (e *Env) FollowNotes(part ring.Partition, search *attempt.Search) {
	e.shared.notes[ShardOf(part)-1].Follow(part, search)
}

// TrackInvocations makes this node forward invocations as attempts. It is safe for concurrent use.
func (e *Env) TrackInvocations() { e.shared.tracksInvocations.Store(true) }

// TracksInvocations reports whether TrackInvocations has been called.
func (e *Env) TracksInvocations() bool { return e.shared.tracksInvocations.Load() }
