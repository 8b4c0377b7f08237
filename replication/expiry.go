package replication

import (
	"slices"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

const (
	maxSweepEntries  = 128             // index entries per step
	sweepInterval    = 5 * time.Second // between checks while nothing is due
	sweepVoteTimeout = time.Second     // that a step waits for the previous step's Paxos rounds
)

// expirySweep is the progress of purging expired values. See package replica for the expiry index.
type expirySweep struct {
	next  time.Duration
	began time.Duration // start of the current step
	busy  bool
	due   *replica.ExpiryCursor // nil if no sweep is in progress
	done  int64                 // last minute that has been swept
	votes []replica.Entry       // linearizable keys of the last step, being deleted by Paxos
}

func (c *Core) nextSweep() time.Duration {
	if c.level() < ring.Expiry || c.sweep.busy {
		return never
	}
	return c.sweep.next
}

func (c *Core) tickSweep() {
	e := &c.sweep
	if c.now.Since < c.nextSweep() {
		return
	}
	if c.now.Since < e.began+sweepVoteTimeout { // else requests would queue behind these deletions
		e.votes = slices.DeleteFunc(e.votes, func(v replica.Entry) bool {
			return !c.isExpiring(v.Part, v.Key)
		})
		if len(e.votes) > 0 {
			e.next = c.now.Since + replica.MaxSweepStep
			return
		}
	}
	e.next = c.now.Since + sweepInterval
	until := c.passed()
	if e.due != nil && until < e.due.Until { // a clock was set back
		e.due = nil
	}
	if e.due == nil {
		if until == 0 || until/replica.MinuteMillis == e.done {
			return
		}
		e.due = replica.NewExpiryCursor(until, false)
	}
	e.busy, e.began = true, c.now.Since
	c.do(&Work{Kind: WorkEmpty, For: forExpiry, Due: e.due, Limit: maxSweepEntries})
}

// sweepStepDone schedules the next step after a pause.
func (c *Core) sweepStepDone(w *Work) {
	e, now := &c.sweep, c.now.Since
	e.busy = false
	c.Counts.Expired += uint64(len(w.Result.Entries))
	e.votes = w.Result.Ended
	for _, v := range e.votes {
		c.expireKey(v.Part, v.Key)
	}
	switch {
	case w.Result.Err != nil:
		e.due = nil // retried later; the disk may be full
	case e.due.IsDone():
		e.due, e.done = nil, e.due.Until/replica.MinuteMillis
	default:
		late := time.Duration(c.passed()-e.due.Until) * time.Millisecond
		e.next = now + replica.SweepPause(now-e.began, late)
	}
}
