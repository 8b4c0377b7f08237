package topology

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Gate implements env.Gate in a data shard. A write whose value expires cannot begin until this
// node has compared its clock with those of the other members. Only a plain write can begin while
// the feature level is so low that version 1.2 would mishandle others; see featurelevel.go. Gate
// hands a write that must wait to the control shard, which rejects it or passes it to Hooks.Serve.
type Gate struct {
	env     *env.Env
	manager *Manager // only for use in a task of the control shard
}

// Gate returns the gate for the shard of e.
func (tm *Manager) Gate(e *env.Env) *Gate { return &Gate{e, tm} }

// MayBegin implements env.Gate.
func (g *Gate) MayBegin(from env.Origin, op wire.Op, raw []byte, deadline time.Duration) bool {
	if err := op.CheckLevel(g.env.Level()); err != nil {
		g.env.Reject(from, err)
		return false
	}

	expires := op.Ends()
	isPlain := !op.Changes() || (op.Kind == wire.KindWrite && !expires)
	if (!isPlain && awaitsLevel(g.env)) || (expires && g.env.Clocks.NeedsReadings()) {
		g.delay(from, raw, expires, deadline)
		return false
	}
	if !expires {
		return true
	}
	_, err := op.EndsAt(g.env.Clocks.ExpiryTime())
	if err != nil {
		g.env.Reject(from, err)
	}
	return err == nil
}

// awaitsLevel reports whether writes must wait for Manager.tickLevel. Restored copies cannot raise
// the level, and were all started together.
func awaitsLevel(e *env.Env) bool { return e.Level() < ring.Transactions && !e.IsRestored() }

func (g *Gate) delay(from env.Origin, raw []byte, expires bool, deadline time.Duration) {
	g.env.Post(env.Control, func() {
		e := g.manager.env
		o := &delayedWrite{manager: g.manager, id: e.NewID(), from: from, raw: raw,
			expires: expires, deadline: deadline,
			until: min(e.Now.Since+gateWait, e.InnerDeadline(deadline))}
		e.Begin(o.id, o)
		o.Wake(e)
	})
}

// delayedWrite is a write that the Gate has not let begin.
type delayedWrite struct {
	manager  *Manager
	id       uint64
	from     env.Origin
	raw      []byte
	expires  bool
	deadline time.Duration // of the request
	until    time.Duration // end of the wait
}

const (
	gateWait = 2 * time.Second
	gatePoll = 10 * time.Millisecond
)

// Wake serves the write if it can begin, and rejects it if the wait is over.
func (o *delayedWrite) Wake(e *env.Env) {
	awaitsClocks := o.expires && e.Clocks.NeedsReadings()
	if (awaitsClocks || awaitsLevel(e)) && e.Now.Since < o.until {
		e.WakeAt(o.id, e.Now.Since+gatePoll)
		return
	}

	e.End(o.id)
	switch {
	case awaitsLevel(e):
		e.Counts.Unavailable++
		e.Reject(o.from, &wire.UnavailableError{Need: 1})
	case awaitsClocks:
		e.Reject(o.from, e.Clocks.Fault())
	default:
		o.manager.hooks.Serve(o.from, o.raw, o.deadline) // the bucket may have another rule by now
	}
}
