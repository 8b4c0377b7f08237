package quorum

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"kvd/lsm/budget"
	"kvd/replication/cas"
	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/internal/feed"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// getOp is a quorum read that this node coordinates. It requests the object from one replica and
// digests from R-1 others. If they differ, it fetches the objects, merges them, and performs read
// repair. With R > 1 the repair completes before the response, so that a later read cannot return
// an older value.
type getOp struct {
	mode    *Mode
	id      uint64
	waiters []waiter // identical reads that arrived before the first message
	flight  flight
	next    []waiter // identical reads that arrived later and need a new round
	op      wire.Op
	part    ring.Partition
	need    int
	epoch   uint64        // partition epoch for which the replicas were chosen
	left    []ring.NodeID // replicas not yet queried, best first
	asked   []asked
	merged  version.Object
	merging bool          // read repair is in progress
	failing []ring.NodeID // replicas that could not be repaired
	recheck time.Duration // next check whether slow owners have become silent
	// hasTimers is set once every deadline and hedge delay has a timer. Until then only the
	// earliest has one, because most reads end before it.
	hasTimers bool
	isLastTry bool // see restartOnUnrepaired
	isOver    bool // end has been called

	scratch     *replica.Scratch // holds the local object
	waiterSpace [1]waiter
	leftSpace   [inlineReplicas]ring.NodeID
	askedSpace  [inlineReplicas]asked
}

// waiter is a client read that awaits the result of a getOp.
type waiter struct {
	from     env.Origin
	deadline time.Duration
}

// flight is a hash that is equal for reads that may share one result. A collision only prevents
// sharing.
type flight uint64

func flightOf(op *wire.Op) flight {
	f := flight(op.Level) << 4
	if op.Strict {
		f |= 1
	}
	if op.TellExpiry {
		f |= 2
	}
	if op.TellDetail {
		f |= 4
	}
	if op.Synced {
		f |= 8
	}
	return f ^ flight(xxhash.Sum64(op.Key))
}

// isSameRead reports whether two reads may share one result.
func isSameRead(a, b *wire.Op) bool {
	return bytes.Equal(a.Key, b.Key) && a.Level == b.Level && a.Strict == b.Strict &&
		a.TellExpiry == b.TellExpiry && a.TellDetail == b.TellDetail && a.Synced == b.Synced
}

// asked is the state of the query to one replica.
type asked struct {
	node   ring.NodeID
	state  askedState
	full   bool // the object was requested, not only its digest
	hedged bool // it is slow, and another replica has been queried
	stale  bool // already retried once after a stale partition epoch
	sent   time.Duration
	slowAt time.Duration // the end of its hedge delay
	digest uint64
	object version.Object // if full
}

type askedState uint8

const (
	askedWaiting askedState = iota
	askedResponded
	askedRepairing // stale; a repair has been sent
	askedCurrent   // holds the merged object now
	askedFailed
)

// startGet begins a read. If an identical read is in flight, the new one joins the round that
// follows it. It must not share responses that were requested before it arrived, because it could
// miss a write that was acknowledged in between.
func (qm *Mode) startGet(from env.Origin, op wire.Op, deadline time.Duration) {
	if op.Synced && qm.env.Level() < ring.ChangeFeeds {
		qm.env.Reject(from, errSyncedRead)
		return
	}
	f := flightOf(&op)
	if g := qm.flights[f]; g != nil && isSameRead(&g.op, &op) {
		qm.env.Counts.Shared++
		g.next = append(g.next, waiter{from, deadline})
		qm.env.WakeAt(g.id, deadline)
		return
	}
	qm.startSharedRead(f, &op, waiter{from, deadline})
}

var errSyncedRead = fmt.Errorf("%w: synced reads need a cluster that has had a change feed; turn "+
	"one on with: kvd bucket feed BUCKET", wire.ErrBadRequest)

// startSharedRead queries the replicas once for all waiters.
func (qm *Mode) startSharedRead(f flight, op *wire.Op, waiters ...waiter) {
	g := qm.newGet(waiters)
	g.flight = f
	g.op = *op
	g.part = ring.PartitionOf(op.Key)
	if err := g.choose(qm.env); err != nil {
		for _, w := range waiters {
			qm.env.Reject(w.from, err)
		}
		return
	}
	qm.flights[f] = g
	g.begin(qm.env)
}

// choose orders the replicas to query under the current placement.
func (g *getOp) choose(e *env.Env) (err error) {
	g.need, err = g.op.Level.Need(len(e.Place.Owners(g.part)))
	if err != nil {
		return err
	}
	g.left = g.mode.readOrder(g.leftSpace[:0], g.part, isStrict(e, &g.op))
	if len(g.left) < g.need {
		e.Counts.Unavailable++
		return &wire.UnavailableError{Need: g.need, Got: len(g.left)}
	}
	return nil
}

// restartIfStale restarts the read if the partition's replicas have changed, and reports whether it
// did.
func (g *getOp) restartIfStale(e *env.Env) bool {
	if g.epoch == e.Place.Stamp(g.part) {
		return false
	}
	g.cancel(e)
	g.asked = nil
	g.merging = false
	g.merged = version.Object{}
	if err := g.choose(e); err != nil {
		g.end(e, wire.AppendOpError(nil, err, false))
	} else {
		g.begin(e)
	}
	return true
}

// begin queries the first R replicas.
func (g *getOp) begin(e *env.Env) {
	g.id = e.NewID()
	g.epoch = e.Place.Stamp(g.part)
	e.Begin(g.id, g)
	g.asked = g.askedSpace[:0]
	g.hasTimers = false
	for i, node := range g.left[:g.need] {
		g.asked = append(g.asked, asked{node: node})
		g.query(e, &g.asked[i], i == 0)
	}
	g.left = g.left[g.need:]
	first := env.Never
	g.eachTimer(func(at time.Duration) { first = min(first, at) })
	e.WakeAt(g.id, first)
}

// eachTimer calls fn with the deadlines of the reads and the ends of the pending hedge delays.
func (g *getOp) eachTimer(fn func(at time.Duration)) {
	for _, waiting := range [][]waiter{g.waiters, g.next} {
		for _, w := range waiting {
			fn(w.deadline)
		}
	}
	for i := range g.asked {
		if a := &g.asked[i]; a.state == askedWaiting {
			fn(a.slowAt)
		}
	}
}

// ask queries the next replica for its object or, unless full, its digest. It returns false if no
// replica is left.
func (g *getOp) ask(e *env.Env, full bool) bool {
	if len(g.left) == 0 {
		return false
	}
	node := g.left[0]
	g.left = g.left[1:]
	g.asked = append(g.asked, asked{node: node})
	g.askFor(e, &g.asked[len(g.asked)-1], full)
	return true
}

// askFor queries a replica, and sets the timer for hedging.
func (g *getOp) askFor(e *env.Env, a *asked, full bool) {
	g.query(e, a, full)
	e.WakeAt(g.id, a.slowAt)
}

func (g *getOp) query(e *env.Env, a *asked, full bool) {
	a.state = askedWaiting
	a.full = full
	a.sent = e.Now.Since
	a.hedged = false
	a.slowAt = a.sent + e.HedgeDelay(a.node)

	if a.node == e.Self {
		a.full = true // a local object costs no more than its digest
		w := e.NewWork()
		*w = replica.Work{Kind: replica.WorkRead, For: env.ForGet, ID: g.id, Part: g.part,
			Key: g.op.Key}
		replica.UseScratch(w)
		if g.op.Synced {
			replica.SetSynced(w)
		}
		if len(g.waiters) == 1 {
			replica.SetDeadline(w, g.waiters[0].deadline)
		}
		e.Do(w)
		return
	}

	m := env.Message{Kind: env.MsgRead, ID: g.id, Key: g.op.Key}
	if !full {
		m.Flags = env.FlagDigest
	}
	if g.op.Synced {
		m.Flags |= env.FlagSynced
	}
	e.Send(a.node, env.ClassRequest, &m)
	e.RequestSent(a.node)
}

// localRead handles the result of the local read.
func (g *getOp) localRead(e *env.Env, w *replica.Work) {
	a := g.of(e.Self)
	if a == nil || a.state != askedWaiting {
		return
	}
	if w.Result.Err != nil {
		g.failed(e, a)
		return
	}
	if !g.retain(e, len(w.Result.Encoded)) {
		return
	}

	a.state = askedResponded
	a.object = w.Result.Object
	a.digest = w.Result.Digest
	g.scratch = replica.RetainScratch(w)
	g.check(e)
}

// readAck handles a peer's digest or object.
func (g *getOp) readAck(e *env.Env, from ring.NodeID, m *env.Message) {
	a := g.of(from)
	if a == nil || a.state != askedWaiting {
		return
	}

	found := m.Flags&env.FlagFound != 0
	if m.Ack == env.AckOK && a.full && !found {
		return // response to the earlier digest request
	}

	e.RequestDone(from, e.Now.Since-a.sent)
	if m.Ack == env.AckOK && !a.full {
		e.NoteLatency(from, verdict.Read, g.part, e.Now.Since-a.sent)
	}
	if m.Ack == env.AckStale && g.restartIfStale(e) {
		return
	}
	if m.Ack == env.AckStale && !a.stale {
		a.stale = true // the topology has been exchanged since
		g.askFor(e, a, a.full)
		return
	}

	if m.Ack != env.AckOK {
		g.failed(e, a)
		return
	}

	a.state = askedResponded
	a.digest = m.Digest
	if !g.retain(e, len(m.Object)) {
		return
	}

	if a.full && len(m.Object) > 0 {
		o, err := version.DecodeObject(append([]byte(nil), m.Object...))
		if err != nil {
			e.Counts.Malformed++
			g.failed(e, a)
			return
		}
		a.object = o
	}
	g.check(e)
}

// retain reserves the memory for an object of n bytes, or fails the read and returns false.
func (g *getOp) retain(e *env.Env, n int) bool {
	if e.Retain(g.waiters[0].from, n) {
		return true
	}
	g.end(e, wire.AppendError(nil, budget.ErrExhausted, false))
	return false
}

func (g *getOp) failed(e *env.Env, a *asked) {
	a.state = askedFailed
	if !g.ask(e, true) {
		g.check(e)
	}
}

func (g *getOp) of(node ring.NodeID) *asked {
	for i := range g.asked {
		if g.asked[i].node == node {
			return &g.asked[i]
		}
	}
	return nil
}

// check evaluates the responses. Once there are enough, it responds if they agree, and otherwise
// fetches the differing objects and starts read repair.
func (g *getOp) check(e *env.Env) {
	if g.restartIfStale(e) {
		return
	}
	if g.merging {
		g.checkRepairs(e)
		return
	}
	if g.isUndecided() || g.endIfUnanimous(e) {
		return
	}

	responses := g.countedResponses(e)
	possible := len(g.left)
	full := false
	var merged version.Object
	for i := range g.asked {
		switch a := &g.asked[i]; a.state {
		case askedResponded:
			possible++
			if a.full {
				full = true
				merged = version.Merge(merged, a.object, e.Config.Policy(g.op.Key))
			}
		case askedWaiting:
			possible++
		}
	}

	if possible < g.need {
		e.Counts.Unavailable++
		g.end(e, wire.AppendOpError(nil, &wire.UnavailableError{Need: g.need, Got: responses},
			false))
		return
	}

	if responses < g.need {
		return
	}

	digest := merged.Digest()
	agree := true
	asking := false
	for i := range g.asked {
		a := &g.asked[i]
		if a.state != askedResponded || (full && a.digest == digest) {
			continue
		}
		agree = false
		if !a.full {
			g.askFor(e, a, true)
			asking = true
		}
	}

	if asking {
		return // check runs again when the objects arrive
	}

	if len(merged.Clock) == 0 && !g.ownerResponded(e) {
		// Only fallback replicas have responded, so "not found" would be a guess.
		if !g.awaits() {
			e.Counts.Unavailable++
			g.end(e, wire.AppendOpError(nil, &wire.UnavailableError{Need: g.need}, false))
		}
		return
	}

	g.merged = merged
	if (agree && g.isHeld(e, askedResponded)) || e.Off.ReadRepair || g.isReserved() {
		g.end(e, g.success(e))
		return
	}
	g.repair(e, digest)
}

// endIfUnanimous is a shortcut of check for the usual case, in which the partition is not moving
// and the first R owners confirm the local object. It reports whether the read has ended.
func (g *getOp) endIfUnanimous(e *env.Env) bool {
	local := &g.asked[0]
	if len(g.asked) != g.need || local.node != e.Self || e.Place.Move(g.part) != nil {
		return false
	}
	for i := range g.asked {
		a := &g.asked[i]
		if a.state != askedResponded || a.digest != local.digest || !e.Place.Owns(a.node, g.part) {
			return false
		}
	}
	g.merged = local.object
	g.end(e, g.success(e))
	return true
}

// isUndecided reports whether check has nothing to evaluate yet: exactly R replicas were queried,
// none has failed, and one has not responded.
func (g *getOp) isUndecided() bool {
	has := func(s askedState) bool {
		return slices.ContainsFunc(g.asked, func(a asked) bool { return a.state == s })
	}
	return len(g.asked) == g.need && has(askedWaiting) && !has(askedFailed)
}

// countedResponses returns the number of responses that count toward R. A fallback replica counts
// in place of an unavailable owner, but not of one that is merely slow: it has only the writes made
// during an outage, and its "not found" would always arrive first.
func (g *getOp) countedResponses(e *env.Env) int {
	owners := 0
	fallbacks := 0
	unavailable := 0
	for i := range g.asked {
		if s := g.asked[i].state; s != askedResponded && s != askedCurrent {
			continue
		}
		if e.Place.Owns(g.asked[i].node, g.part) {
			owners++
		} else {
			fallbacks++
		}
	}

	for _, id := range e.Place.Owners(g.part) {
		switch a := g.of(id); {
		case a == nil && !slices.Contains(g.left, id), // unreachable
			a != nil && a.state == askedFailed,
			a != nil && a.state == askedWaiting && !e.IsResponsive(id):
			unavailable++
		}
	}
	return owners + min(fallbacks, unavailable)
}

// awaits reports whether another response may still arrive.
func (g *getOp) awaits() bool {
	return len(g.left) > 0 || slices.ContainsFunc(g.asked, func(a asked) bool {
		return a.state == askedWaiting
	})
}

// ownerResponded reports whether at least one owner has responded, which "not found" requires.
func (g *getOp) ownerResponded(e *env.Env) bool {
	return slices.ContainsFunc(g.asked, func(a asked) bool {
		return a.state == askedResponded && e.Place.Owns(a.node, g.part)
	})
}

// isReserved reports whether the read is for a commit key, and has found no client's value there.
func (g *getOp) isReserved() bool {
	return cas.IsCommitKey(g.op.Key) && !replica.IsLegacy(g.op.Key, g.merged)
}

// success encodes the response, which names the nodes that contributed to it.
func (g *getOp) success(e *env.Env) []byte {
	if g.isReserved() {
		return wire.AppendOpError(nil, replica.ErrReservedKey, false)
	}

	nodes := make([]ring.NodeID, 0, 4) // on the stack
	for i := range g.asked {
		if s := g.asked[i].state; s == askedResponded || s == askedCurrent {
			nodes = append(nodes, g.asked[i].node)
		}
	}

	now := e.Clocks.ExpiryTime()
	if len(g.merged.Siblings) > 1 && len(g.merged.ValuesAt(now)) > 1 {
		e.Counts.Siblings++
	}

	response := wire.AppendReadAnswer(nil, &g.op, &g.merged, now, e.Config.Cluster, nodes)
	if g.op.Synced && g.hasAllData(e, nodes) {
		response = wire.AppendAtRest(response)
	}
	return response
}

// hasAllData reports whether nodes are all that have data of the partition.
func (g *getOp) hasAllData(e *env.Env, nodes []ring.NodeID) bool {
	isMissing := func(id ring.NodeID) bool { return !slices.Contains(nodes, id) }
	return g.epoch == e.Place.Stamp(g.part) && feed.IsAtRest(e.Place.Move(g.part)) &&
		!slices.ContainsFunc(e.Place.Owners(g.part), isMissing)
}

// end responds to all waiters, and starts the round for the reads that arrived later.
func (g *getOp) end(e *env.Env, response []byte) {
	g.cancel(e)
	g.isOver = true
	delete(g.mode.flights, g.flight)
	for _, w := range g.waiters {
		e.Respond(w.from, response)
	}
	if len(g.next) > 0 {
		g.mode.startSharedRead(g.flight, &g.op, g.next...)
	}
}

// cancel abandons the queries in flight. Their responses will be ignored.
func (g *getOp) cancel(e *env.Env) {
	e.End(g.id)
	for i := range g.asked {
		if a := &g.asked[i]; a.state == askedWaiting && a.node != e.Self {
			e.RequestDone(a.node, -1)
		}
	}
}
