package procs

import "time"

// Share is the percentage of the time during which a background task may work. The rest of the
// processor and disk time is left to client requests.
type Share int

// The shares of the background tasks.
const (
	GarbageCompactionShare Share = 25
	ScrubShare             Share = 25 // applies even if the scrub is behind schedule
)

// Pause returns how long a task must pause after it has worked for the given time.
func (s Share) Pause(worked time.Duration) time.Duration {
	return worked * time.Duration(100-s) / time.Duration(s)
}
