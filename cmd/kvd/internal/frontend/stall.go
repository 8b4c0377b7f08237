package frontend

import "time"

// stallTime is how long a failed command must have taken to count as a stall.
const stallTime = 500 * time.Millisecond

// Stall protects a pipeline from a store that fails slowly, as a cluster without a quorum does. If
// each command waited for its own failure, the client would time out and resend the pipeline while
// the node is still executing it. So after one slow failure, a session refuses the commands that it
// has already gathered, without executing them. The zero value is ready for use.
type Stall struct{ hasStalled bool }

// Run calls execute, which reports whether the store has failed, unless an earlier call has
// stalled.
func (s *Stall) Run(execute func() (hasFailed bool)) {
	if !s.hasStalled {
		began := time.Now()
		s.hasStalled = execute() && time.Since(began) >= stallTime
	}
}

// Reset is called when all gathered commands have their replies.
func (s *Stall) Reset() { s.hasStalled = false }
