package linear

import (
	"errors"
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/twophase"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// coordinator runs a casOp whose keys are in several partitions, at the leader of its home; see
// package twophase. The Decide is the casOp's request to the local leader, so failover, inquiries
// and notes treat it like any other transaction.
type coordinator struct {
	*casOp
	plan  *twophase.Plan
	age   uint64
	tries int
	// outages counts the times that the transaction has continued after an unavailable partition.
	outages int

	try       *twophase.Try // the last one
	isRunning bool          // it has not been ended
	tryBegan  time.Duration
	deferred  *cas.Txn // its Decide, while that waits for a hold
	// isEvaluating is set while a snapshot finds out which check has failed first.
	isEvaluating bool
}

const (
	// ageRandomBits break the ties between the transactions of one millisecond.
	ageRandomBits = 22
	// maxRetryPause limits the pause between two tries, which follows the duration of the last.
	maxRetryPause = 200 * time.Millisecond
	maxOutages    = 3
)

// barrier returns a request without keys. It completes once the local leader serves its round.
func barrier(of *casOp) *cas.Request {
	return &cas.Request{IsRead: true, Of: of,
		Txn: &cas.Txn{Txn: new(wire.Txn), UsesCommitRecord: true}}
}

// begin starts a try. r.local is ready for the Decide.
func (c *coordinator) begin(e *env.Env, l *leaderOp) {
	l.leader.NotePromise(e.Replica.PromisedRound(c.part))
	switch {
	case !l.leader.IsServing():
		c.submit(e, l, barrier(c.casOp))
		return
	case c.isFromSender && c.local.Ticket.Round() != l.leader.Round:
		e.Tickets().Set(c.part, l.ticket())
		c.conclude(e, nil) // the Decide would be refused
		return
	}

	now := e.Clocks.ExpiryTime()
	if c.plan == nil {
		c.plan = twophase.NewPlan(c.op.Txn, c.part)
		c.age = uint64(max(now, 0))<<ageRandomBits | e.Config.Rand.Uint64N(1<<ageRandomBits)
	}
	// A node with a new disk may draw the same numbers again, but not in the same round.
	id := e.Config.Rand.Uint64() + l.leader.Round
	var err error
	if c.op.Ends() {
		err = e.Clocks.Fault()
	}
	if err == nil {
		err = l.leader.Open(cas.Mark{ID: id, Parts: c.plan.Participants()})
	}
	if err != nil {
		c.respond(e, wire.AppendOpWriteError(nil, err))
		return
	}

	c.try = c.plan.NewTry(c, wire.Step{ID: id, Home: c.part, Age: c.age, Now: now})
	c.isRunning = true
	c.tryBegan = e.Now.Since
	c.wasDeferred = true // it has reached the leader in time, so later tries are not outdated
	c.wakeIn(e, env.CheckInterval)
	c.try.Begin()
}

// isWaiting reports whether the casOp waits for other partitions, and should continue to do so.
func (c *coordinator) isWaiting() bool {
	if c == nil || c.request != nil {
		return false
	}
	return c.isEvaluating || (c.isRunning && c.mode.leaderOpOf(c.part).leader.IsOpen(c.try.ID()))
}

// endTry releases the locks of the last try, unless it may have committed. c may be nil.
func (c *coordinator) endTry() {
	if c == nil || !c.isRunning {
		return
	}
	c.isRunning = false
	c.deferred = nil
	c.leaveHolds()
	c.mode.leaderOpOf(c.part).leader.Abandon(c.try.ID())
	if !c.local.IsProposed {
		c.try.Abort()
	}
}

// Send implements twophase.Host.
func (c *coordinator) Send(step *wire.Txn, done func(response []byte)) {
	deadline := c.deadline
	if !step.Step.Locks() {
		deadline = c.mode.env.Now.Since + stepTimeout
	}
	c.mode.sendStep(step, deadline, done)
}

// Decide implements twophase.Host.
func (c *coordinator) Decide(t *cas.Txn) {
	e := c.mode.env
	l := c.mode.leaderOpOf(c.part)
	if !l.leader.IsOpen(c.try.ID()) { // the round has ended
		c.Retry(true)
		return
	}
	isWaiting, err := c.awaitsHolds(e, l, wire.NewTransact(t.Txn))
	switch failed, isCheck := errors.AsType[*wire.CheckError](err); {
	case isWaiting:
		c.deferred = t
		return
	case isCheck:
		c.Fail(c.try.CheckError(failed), nil)
		return
	case err != nil: // a long hold
		c.Retry(false)
		return
	}
	c.deferred = nil
	if err := setExpiries(e, t); err != nil {
		c.Fail(err, wire.AppendOpWriteError(nil, err))
		return
	}
	c.local.Txn = t
	c.submit(e, l, &c.local)
}

// Retry implements twophase.Host. A try that will not wait at a lock begins after a random pause.
func (c *coordinator) Retry(mayWait bool) {
	e := c.mode.env
	e.Counts.TxnRetries++
	if c.op.Txn.TriesOnce {
		c.respond(e, wire.AppendOpWriteError(nil, wire.ErrLocked))
		return
	}

	c.endTry()
	c.request = nil
	c.tries++

	var pause time.Duration
	if !mayWait {
		limit := max(e.Now.Since-c.tryBegan, time.Millisecond) * time.Duration(c.tries)
		pause = time.Duration(e.Config.Rand.Int64N(int64(min(limit, maxRetryPause))))
	}
	c.wakeIn(e, pause)
}

// Fail implements twophase.Host. A failed check of a participant says nothing about the checks
// before it, or about the reads. A snapshot then decides, and may find all checks met by now.
func (c *coordinator) Fail(err error, response []byte) {
	e, t := c.mode.env, c.op.Txn
	if !t.Hold {
		c.updateHolds(e, c.plan.Home(), nil, err) // in place of the Decide
	}
	failed, isCheck := errors.AsType[*wire.CheckError](err)
	if c.outlasts(e, err) {
		c.Retry(false)
		return
	}
	if !isCheck {
		c.respond(e, response)
		return
	}
	if t.AnyCheck || t.IsOptimistic || (failed.Index == 0 && len(t.Reads) == 0) {
		failed.Node = e.Self.Number()
		c.respond(e, wire.AppendOpWriteError(nil, failed))
		return
	}

	c.endTry()
	c.isEvaluating = true
	evaluation := &wire.Txn{Checks: t.Checks[:failed.Index+1], Reads: t.Reads}
	c.mode.sendStep(evaluation, e.InnerDeadline(c.deadline), func(response []byte) {
		c.isEvaluating = false
		switch _, err := wire.DecodeResponse(response); {
		case e.Ops[c.id] != c.casOp: // it has passed its deadline
		case err == nil:
			c.Retry(true)
		case errors.Is(err, wire.ErrInDoubt): // only the snapshot is
			c.fail(e)
		default:
			c.respond(e, response)
		}
	})
}

// outlasts reports whether the transaction should continue after err, because a partition was
// unavailable although this node reaches a majority of each. That happens while a leader changes.
// c may be nil.
func (c *coordinator) outlasts(e *env.Env, err error) bool {
	if c == nil {
		return false
	}
	_, isUnavailable := errors.AsType[*wire.UnavailableError](err)
	if !isUnavailable && wire.Cause(err) != wire.ErrNoLeader {
		return false
	}
	c.outages++
	isCutOff := func(p ring.Partition) bool { return e.LacksQuorum(p) || !e.QuorumReplies(p) }
	return c.outages <= maxOutages &&
		!slices.ContainsFunc(twophase.NewPlan(c.op.Txn, c.part).Participants(), isCutOff)
}

// intercept handles the results of the local leader that only continue the coordination. It reports
// whether q has such a result. c may be nil.
func (c *coordinator) intercept(e *env.Env, q *cas.Request) bool {
	switch {
	case c == nil || q.IsFence:
		return false
	case q != &c.local && q.Err == nil: // a barrier
		c.request = nil
		c.wakeIn(e, 0)
		return true
	case q.Err == wire.ErrLocked:
		c.Retry(false)
		return true
	}
	return false
}
