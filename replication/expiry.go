package replication

import (
	"slices"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

const (
	maxSweepEntries  = 128             // entries of one turn
	sweepInterval    = 5 * time.Second // between two looks at the clock when all is done
	sweepVoteTimeout = time.Second     // that a turn waits for the votes of the one before
)

// expirySweep is how far this node is with what has expired.
type expirySweep struct {
	next  time.Duration
	began time.Duration // the turn under way
	busy  bool
	due   *replica.ExpiryCursor // nil: all is done
	done  int64                 // up to this minute
	votes []replica.Entry       // keys of the last turn that their owners vote on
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
	if c.now.Since < e.began+sweepVoteTimeout { // requests would wait behind all the others
		e.votes = slices.DeleteFunc(e.votes, func(v replica.Entry) bool {
			return !c.isEnding(v.Part, v.Key)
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

// sweepStepDone goes on with the next turn after a rest.
func (c *Core) sweepStepDone(w *Work) {
	e, now := &c.sweep, c.now.Since
	e.busy = false
	c.Counts.Expired += uint64(len(w.Result.Entries))
	e.votes = w.Result.Ended
	for _, v := range e.votes {
		c.endKey(v.Part, v.Key)
	}
	switch {
	case w.Result.Err != nil:
		e.due = nil // there may be room soon
	case e.due.IsDone():
		e.due, e.done = nil, e.due.Until/replica.MinuteMillis
	default:
		late := time.Duration(c.passed()-e.due.Until) * time.Millisecond
		e.next = now + replica.SweepPause(now-e.began, late)
	}
}
