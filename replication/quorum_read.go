package replication

import (
	"slices"
	"time"

	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// getOp is a quorum read that this node coordinates. It requests the object from one replica and
// digests from R-1 others. If they differ, it fetches the objects, merges them, and performs read
// repair. With R > 1 the repair completes before the response, so that a later read cannot return
// an older value.
type getOp struct {
	id      uint64
	waiters []waiter // identical reads that arrived before the first message
	flight  flight
	next    []waiter // identical reads that arrived later and need a new round
	op      wire.Op
	part    ring.Partition
	need    int
	stamp   uint64        // partition epoch for which the replicas were chosen
	left    []ring.NodeID // replicas not yet queried, best first
	asked   []asked
	merged  version.Object
	merging bool          // read repair is in progress
	failing []ring.NodeID // replicas that could not be repaired
	recheck time.Duration // next check whether slow owners have become silent
}

// waiter is a client read that awaits the result of a getOp.
type waiter struct {
	from     origin
	deadline time.Duration
}

// flight identifies reads that may share one result.
type flight struct {
	key    string
	level  ring.Level
	strict bool
	expiry bool // the response includes expiry times
}

// asked is the state of the query to one replica.
type asked struct {
	node   ring.NodeID
	state  askedState
	full   bool // the object was requested, not only its digest
	hedged bool // it is slow, and another replica has been queried
	stale  bool // already retried once after a stale partition epoch
	sent   time.Duration
	digest uint64
	object version.Object // if full
}

type askedState uint8

const (
	askedWaiting askedState = iota
	askedAnswered
	askedRepairing // stale; a repair has been sent
	askedCurrent   // holds the merged object now
	askedFailed
)

// startGet begins a read. If an identical read is in flight, the new one joins the round that
// follows it. It must not share responses that were requested before it arrived, because it could
// miss a write that was acknowledged in between.
func (c *Core) startGet(from origin, op wire.Op, deadline time.Duration) {
	f := flight{string(op.Key), op.Level, op.Strict, op.TellExpiry}
	if g := c.flights[f]; g != nil {
		c.Counts.Shared++
		g.next = append(g.next, waiter{from, deadline})
		c.wakeAt(g.id, deadline)
		return
	}
	c.startSharedRead(f, op, []waiter{{from, deadline}})
}

// startSharedRead queries the replicas once for all waiters.
func (c *Core) startSharedRead(f flight, op wire.Op, waiters []waiter) {
	g := &getOp{flight: f, waiters: waiters, op: op, part: ring.PartitionOf(op.Key)}
	if err := g.choose(c); err != nil {
		for _, w := range waiters {
			c.refuse(w.from, err)
		}
		return
	}
	c.flights[f] = g
	g.begin(c)
}

// choose orders the replicas to query under the current placement.
func (g *getOp) choose(c *Core) (err error) {
	if g.need, err = g.op.Level.Need(len(c.place.Owners(g.part))); err != nil {
		return err
	}
	g.left = c.readOrder(g.part, g.op.Strict || c.cfg.off.sloppy)
	if len(g.left) < g.need {
		c.Counts.Unavailable++
		return &wire.UnavailableError{Need: g.need, Got: len(g.left)}
	}
	return nil
}

// restartIfStale restarts the read if the partition's replicas have changed, and reports whether it
// did.
func (g *getOp) restartIfStale(c *Core) bool {
	if g.stamp == c.place.Stamp(g.part) {
		return false
	}
	g.cancel(c)
	g.asked, g.merging, g.merged = nil, false, version.Object{}
	if err := g.choose(c); err != nil {
		g.end(c, wire.AppendOpError(nil, err, false))
	} else {
		g.begin(c)
	}
	return true
}

// begin queries the first R replicas.
func (g *getOp) begin(c *Core) {
	g.id, g.stamp = c.newID(), c.place.Stamp(g.part)
	c.begin(g.id, g)
	for _, waiting := range [][]waiter{g.waiters, g.next} {
		for _, w := range waiting {
			c.wakeAt(g.id, w.deadline)
		}
	}
	g.asked = make([]asked, 0, g.need)
	for i := range g.need {
		g.ask(c, i == 0)
	}
}

// readOrder returns the nodes to read from, best first: this node if its reads count, the other
// reachable owners by expected latency, and then, unless strict, one fallback replica for each
// missing owner.
func (c *Core) readOrder(part ring.Partition, strict bool) (order []ring.NodeID) {
	owners := c.place.Owners(part)
	order = make([]ring.NodeID, 0, len(owners))
	for _, id := range owners {
		if c.reachable(id) && (id != c.self || c.readsCount(part)) {
			order = append(order, id)
		}
	}
	move := c.place.Move(part)
	cost := func(id ring.NodeID) time.Duration {
		switch {
		case move != nil && move.Moving() && !move.Stays(id):
			return time.Hour // counts for only the old or the new replica set
		case id == c.self:
			return -1
		}
		return c.links[id].cost(c.now.Since)
	}
	slices.SortStableFunc(order, func(a, b ring.NodeID) int { return int(cost(a) - cost(b)) })
	missing := len(owners) - len(order)
	if strict || missing == 0 {
		return order
	}
	for _, id := range c.place.Fallbacks(part) {
		if missing == 0 {
			break
		}
		if c.reachable(id) {
			order = append(order, id)
			missing--
		}
	}
	return order
}

// ask queries the next replica for its object or, unless full, its digest. It returns false if no
// replica is left.
func (g *getOp) ask(c *Core, full bool) bool {
	if len(g.left) == 0 {
		return false
	}
	node := g.left[0]
	g.left = g.left[1:]
	g.asked = append(g.asked, asked{node: node})
	g.askFor(c, &g.asked[len(g.asked)-1], full)
	return true
}

func (g *getOp) askFor(c *Core, a *asked, full bool) {
	a.state, a.full, a.sent, a.hedged = askedWaiting, full, c.now.Since, false
	if a.node == c.self {
		a.full = true // a local object costs no more than its digest
		c.wakeAt(g.id, c.now.Since+c.hedgeDelay(a.node))
		w := c.newWork()
		*w = Work{Kind: WorkRead, For: forGet, ID: g.id, Part: g.part, Key: g.op.Key}
		c.do(w)
		return
	}
	m := peerMessage{kind: peerRead, id: g.id, key: g.op.Key}
	if !full {
		m.flags = flagDigest
	}
	c.send(a.node, ClassRequest, &m)
	c.sent(a.node)
	c.wakeAt(g.id, c.now.Since+c.hedgeDelay(a.node))
}

// localRead handles the result of the local read.
func (g *getOp) localRead(c *Core, w *Work) {
	a := g.of(c.self)
	if a == nil || a.state != askedWaiting {
		return
	}
	if w.Result.Err != nil {
		g.failed(c, a)
		return
	}
	a.state, a.object, a.digest = askedAnswered, w.Result.Object, w.Result.Digest
	g.check(c)
}

// readAck handles a peer's digest or object.
func (g *getOp) readAck(c *Core, from ring.NodeID, m *peerMessage) {
	a := g.of(from)
	if a == nil || a.state != askedWaiting {
		return
	}
	found := m.flags&flagFound != 0
	if m.ack == ackOK && a.full && !found {
		return // response to the earlier digest request
	}
	c.settled(from, c.now.Since-a.sent)
	if m.ack == ackStale && g.restartIfStale(c) {
		return
	}
	if m.ack == ackStale && !a.stale {
		a.stale = true // the topology has been exchanged since
		g.askFor(c, a, a.full)
		return
	}
	if m.ack != ackOK {
		g.failed(c, a)
		return
	}
	a.state, a.digest = askedAnswered, m.digest
	if a.full && len(m.object) > 0 {
		o, err := version.DecodeObject(append([]byte(nil), m.object...))
		if err != nil {
			c.Counts.Malformed++
			g.failed(c, a)
			return
		}
		a.object = o
	}
	g.check(c)
}

func (g *getOp) failed(c *Core, a *asked) {
	a.state = askedFailed
	if !g.ask(c, true) {
		g.check(c)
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
func (g *getOp) check(c *Core) {
	if g.restartIfStale(c) {
		return
	}
	if g.merging {
		g.checkRepairs(c)
		return
	}
	if g.isUndecided() {
		return
	}
	answers, possible, full := g.countedResponses(c), len(g.left), false
	var merged version.Object
	for i := range g.asked {
		switch a := &g.asked[i]; a.state {
		case askedAnswered:
			possible++
			if a.full {
				full = true
				merged = version.Merge(merged, a.object, c.cfg.Policy(g.op.Key))
			}
		case askedWaiting:
			possible++
		}
	}
	if possible < g.need {
		c.Counts.Unavailable++
		g.end(c, wire.AppendOpError(nil, &wire.UnavailableError{Need: g.need, Got: answers}, false))
		return
	}
	if answers < g.need {
		return
	}
	digest, agree, asking := merged.Digest(), true, false
	for i := range g.asked {
		a := &g.asked[i]
		if a.state != askedAnswered || full && a.digest == digest {
			continue
		}
		agree = false
		if !a.full {
			g.askFor(c, a, true)
			asking = true
		}
	}
	if asking {
		return // check runs again when the objects arrive
	}
	if len(merged.Clock) == 0 && !g.ownerResponded(c) {
		// Only fallback replicas have responded, so "not found" would be a guess.
		if !g.awaits() {
			c.Counts.Unavailable++
			g.end(c, wire.AppendOpError(nil, &wire.UnavailableError{Need: g.need}, false))
		}
		return
	}
	g.merged = merged
	if agree && g.isHeld(c, askedAnswered) || c.cfg.off.readRepair {
		g.end(c, g.success(c))
		return
	}
	g.repair(c, digest)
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
func (g *getOp) countedResponses(c *Core) int {
	owners, standIns, away := 0, 0, 0
	for i := range g.asked {
		if s := g.asked[i].state; s != askedAnswered && s != askedCurrent {
			continue
		}
		if c.place.Owns(g.asked[i].node, g.part) {
			owners++
		} else {
			standIns++
		}
	}
	for _, id := range c.place.Owners(g.part) {
		switch a := g.of(id); {
		case a == nil && !slices.Contains(g.left, id), // unreachable
			a != nil && a.state == askedFailed,
			a != nil && a.state == askedWaiting && !c.isResponsive(id):
			away++
		}
	}
	return owners + min(standIns, away)
}

// awaits reports whether another response may still arrive.
func (g *getOp) awaits() bool {
	return len(g.left) > 0 || slices.ContainsFunc(g.asked, func(a asked) bool {
		return a.state == askedWaiting
	})
}

// ownerResponded reports whether at least one owner has responded, which "not found" requires.
func (g *getOp) ownerResponded(c *Core) bool {
	return slices.ContainsFunc(g.asked, func(a asked) bool {
		return a.state == askedAnswered && c.place.Owns(a.node, g.part)
	})
}

// success encodes the response, which names the nodes that contributed to it.
func (g *getOp) success(c *Core) []byte {
	nodes := make([]ring.NodeID, 0, 4) // on the stack
	for i := range g.asked {
		if s := g.asked[i].state; s == askedAnswered || s == askedCurrent {
			nodes = append(nodes, g.asked[i].node)
		}
	}
	now := c.expiryTime()
	if len(g.merged.ValuesAt(now)) > 1 {
		c.Counts.Siblings++
	}
	return wire.AppendReadAnswer(nil, &g.op, &g.merged, now, c.cfg.Cluster, nodes)
}

// end responds to all waiters, and starts the round for the reads that arrived later.
func (g *getOp) end(c *Core, answer []byte) {
	g.cancel(c)
	delete(c.flights, g.flight)
	for _, w := range g.waiters {
		c.answer(w.from, answer)
	}
	if len(g.next) > 0 {
		c.startSharedRead(g.flight, g.op, g.next)
	}
}

// cancel abandons the queries in flight. Their responses will be ignored.
func (g *getOp) cancel(c *Core) {
	c.end(g.id)
	for i := range g.asked {
		if a := &g.asked[i]; a.state == askedWaiting && a.node != c.self {
			c.settled(a.node, -1)
		}
	}
}

// expire fails the reads whose deadline has passed. It reports whether this round still has
// waiters.
func (g *getOp) expire(c *Core) bool {
	answers := g.countedResponses(c)
	late := func(all []waiter) (rest []waiter) {
		for _, w := range all {
			if c.now.Since < w.deadline {
				rest = append(rest, w)
				continue
			}
			c.Counts.Unavailable++
			c.refuse(w.from, &wire.UnavailableError{Need: g.need, Got: answers})
		}
		return rest
	}
	g.waiters, g.next = late(g.waiters), late(g.next)
	return len(g.waiters) > 0
}

// wake hedges the queries to slow replicas, and enforces the deadlines.
func (g *getOp) wake(c *Core) {
	if !g.expire(c) {
		g.end(c, nil)
		return
	}
	if g.merging {
		g.checkRepairs(c)
		return
	}
	for i := range len(g.asked) {
		a := &g.asked[i]
		if a.state == askedWaiting && c.isResponseLost(a.node, a.sent) {
			a.state = askedFailed
			c.settled(a.node, -1)
			g.ask(c, true)
			continue
		}
		if a.state != askedWaiting || a.hedged || c.now.Since < a.sent+c.hedgeDelay(a.node) {
			continue
		}
		a.hedged = true
		if !g.ask(c, true) {
			g.askFallback(c)
			continue
		}
		c.Counts.Hedged++
	}
	if g.check(c); c.ops[g.id] == g && !g.merging && c.now.Since >= g.recheck {
		g.recheck = c.now.Since + recheckPause
		c.wakeAt(g.id, g.recheck)
	}
}

// recheckPause is the interval at which a read checks whether a replica has exceeded silentAfter.
const recheckPause = 50 * time.Millisecond

// askFallback queries a fallback replica when no owner is left to hedge with.
func (g *getOp) askFallback(c *Core) {
	if g.op.Strict || c.cfg.off.sloppy {
		return
	}
	for _, id := range c.place.Fallbacks(g.part) {
		if c.reachable(id) && g.of(id) == nil {
			g.left = append(g.left, id)
			g.ask(c, true)
			return
		}
	}
}
