package frontend

import "kvd/cmd/kvd/internal/frontend/tcp"

// Stride is what the steps of a connection have learned about how much the next one should take.
type Stride struct {
	// Width is the number of commands or keys whose values are expected to fit in memory.
	Width int
	// SnapshotKeys, unless it is 0, limits the keys of a snapshot. Unlike Width, it stays high from
	// one pipeline to the next, and a snapshot that is too large yields nothing.
	SnapshotKeys int
	// TxnKeys, unless it is 0, limits the keys of a transaction, because longer ones have met
	// conflicts or were slow. It also outlasts a pipeline.
	TxnKeys int
	Home    Home // outlasts a pipeline too
	// WithoutSnapshot and WithoutTxn are the numbers of next commands that do not share a snapshot,
	// or a transaction across hash tags, because one has failed or would not pay.
	WithoutSnapshot, WithoutTxn int
	// HasReplies means that a command of the pipeline is complete. Its reply lets the node test
	// whether the client has gone while the next step waits; see package abandon.
	HasReplies bool
	// IsReused means that an earlier pipeline of the connection has had key commands.
	IsReused bool
	// PrefersLongSteps means that the last step has written, and that commands like its own cost
	// less the more of them a step has.
	PrefersLongSteps bool

	shortSteps int // the last steps, as far as they had few commands
}

// Home is the hot key whose queue the transactions of a connection join.
type Home struct {
	Key []byte // nil if there is none
	// Conflicts rises with each conflict in that queue, and falls slowly with each transaction.
	Conflicts int
	// KeptSteps, unless it is 0, means that conflicts have selected the key. It is the number of
	// next transactions that prefer it to a smaller one.
	KeptSteps int
}

// advance records that n commands are complete.
func (s *Stride) advance(n int) {
	s.HasReplies = s.HasReplies || n > 0
	if s.shortSteps++; n >= MaxTogether {
		s.shortSteps = 0
	}
	s.WithoutSnapshot = max(s.WithoutSnapshot-n, 0)
	s.WithoutTxn = max(s.WithoutTxn-n, 0)
}

// maxBatch returns how many commands the next step is offered. A front end may visit all of them,
// which would take quadratic time in a bulk load whose steps are short.
func (s *Stride) maxBatch() int {
	const maxShortSteps = 8
	if s.shortSteps > maxShortSteps {
		return MaxPipeline
	}
	return tcp.MaxBulkCommands
}

// atNextPipeline keeps a narrow width, because more large values are likely.
func (s Stride) atNextPipeline() Stride {
	return Stride{Width: min(s.Width, MaxConcurrent), SnapshotKeys: s.SnapshotKeys,
		TxnKeys: s.TxnKeys, Home: s.Home, IsReused: s.IsReused || s.HasReplies}
}
