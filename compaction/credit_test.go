package compaction

import (
	"testing"
	"time"
)

func TestRegularPausesEarnATenthOfTheWrites(t *testing.T) {
	const batches, batchBytes, jobBytes = 1000, 100, 1000
	for _, pause := range []time.Duration{200 * time.Millisecond, time.Second, restAfter - time.Second} {
		var a Account
		now, spent := time.Duration(0), 0
		for range batches {
			now += pause
			a.NoteWrite(now)
			a.NoteOutput(batchBytes, false)
			at := now + pause/10
			if at += a.BeginIdle(at); at < now+pause && a.BeginIdle(at) == 0 {
				a.NoteOutput(jobBytes, true)
				spent += jobBytes
			}
		}
		if spent != batches*batchBytes/idleShare {
			t.Errorf("pauses of %v have spent %d bytes", pause, spent)
		}
		if a.BeginIdle(now+restAfter) != 0 {
			t.Errorf("after pauses of %v, a database at rest is not idle", pause)
		}
	}
}
