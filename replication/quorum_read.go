package replication

import (
	"slices"
	"time"

	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// getOp is a read that this node coordinates: the whole object from one replica, digests from R-1
// others. When they differ it asks for the whole objects, merges them, and brings the replicas that
// are behind up to date: with R above one before it answers, so that a later read never finds less.
type getOp struct {
	id      uint64
	waiters []waiter // equal reads that came before the first message was sent
	flight  flight
	next    []waiter // equal reads that came after: they need answers that are as new as they are
	op      wire.Op
	part    ring.Partition
	need    int
	stamp   uint64        // of the partition when the replicas were chosen
	left    []ring.NodeID // replicas that were not asked yet, best first
	asked   []asked
	merged  version.Object
	merging bool          // all differing objects are here, repairs are under way
	failing []ring.NodeID // replicas that could not be repaired
	recheck time.Duration // when it is looked again whether owners that were slow are away
}

// waiter is a read that waits for an answer until its deadline.
type waiter struct {
	from     origin
	deadline time.Duration
}

// flight names reads that may share their answers.
type flight struct {
	key    string
	level  ring.Level
	strict bool
	expiry bool // the answer tells it
}

// asked is a replica that was asked.
type asked struct {
	node   ring.NodeID
	state  askedState
	full   bool // the whole object was asked for
	hedged bool // somebody else was asked because it is slow
	stale  bool // it was asked again because one of the two did not know the present owners
	sent   time.Duration
	digest uint64
	object version.Object // if full
}

type askedState uint8

const (
	askedWaiting askedState = iota
	askedAnswered
	askedRepairing // was behind, has been sent what it lacks
	askedCurrent   // holds the merged object now
	askedFailed
)

// startGet begins a read, or lets it share the next one of its kind. A read must not use answers
// that were asked for before it came: it could miss a write that was acknowledged in between.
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

// startSharedRead asks the replicas on behalf of all waiters.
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

// choose lists the replicas to ask, by the present owners.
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

// restartIfStale begins the read anew for the present owners. It reports false when they are those
// that were asked.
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

// begin asks as many replicas as are needed.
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

// readOrder lists the nodes to read from: the owners that can be reached, this node first if its
// reads count, the others by how soon they answer, then as many stand-ins as owners are missing.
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
			return time.Hour // it counts for one of the two lists only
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

// ask asks the next replica, for its object or just for a digest. It reports false when there is
// none left.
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
		a.full = true // it costs no message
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

// localRead is told what this node's own store has.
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

// readAck is told what a peer has.
func (g *getOp) readAck(c *Core, from ring.NodeID, m *peerMessage) {
	a := g.of(from)
	if a == nil || a.state != askedWaiting {
		return
	}
	found := m.flags&flagFound != 0
	if m.ack == ackOK && a.full && !found {
		return // the answer to an earlier question of ours, for the digest
	}
	c.settled(from, c.now.Since-a.sent)
	if m.ack == ackStale && g.restartIfStale(c) {
		return
	}
	if m.ack == ackStale && !a.stale {
		a.stale = true // it knows the owners by now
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

// check goes on when there are enough answers: agreement is the answer, a difference is merged.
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
		return // with what comes the answers are enough again
	}
	if len(merged.Clock) == 0 && !g.ownerResponded(c) {
		// Those who would know have not answered: "there is none" would be a guess.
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

// isUndecided reports whether there is nothing to decide yet: just as many were asked as are
// needed, none has failed, and one has not answered.
func (g *getOp) isUndecided() bool {
	has := func(s askedState) bool {
		return slices.ContainsFunc(g.asked, func(a asked) bool { return a.state == s })
	}
	return len(g.asked) == g.need && has(askedWaiting) && !has(askedFailed)
}

// countedResponses is how many answers count. That of a node that is no owner does in place of an
// owner that is away, not of one that is slow: it has only what it was given while an owner was
// away, and its "nothing" is the fastest answer of all.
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
		case a == nil && !slices.Contains(g.left, id), // it could not be reached
			a != nil && a.state == askedFailed,
			a != nil && a.state == askedWaiting && !c.isResponsive(id):
			away++
		}
	}
	return owners + min(standIns, away)
}

// awaits reports whether an answer may still come.
func (g *getOp) awaits() bool {
	return len(g.left) > 0 || slices.ContainsFunc(g.asked, func(a asked) bool {
		return a.state == askedWaiting
	})
}

// ownerResponded reports whether any owner has answered. Then stand-ins make up for the others.
func (g *getOp) ownerResponded(c *Core) bool {
	return slices.ContainsFunc(g.asked, func(a asked) bool {
		return a.state == askedAnswered && c.place.Owns(a.node, g.part)
	})
}

// success is the answer, with the nodes that it rests on.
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

// end answers all who wait and starts the read of those who came later.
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

// cancel ends what is under way: an answer that comes now is nobody's.
func (g *getOp) cancel(c *Core) {
	c.end(g.id)
	for i := range g.asked {
		if a := &g.asked[i]; a.state == askedWaiting && a.node != c.self {
			c.settled(a.node, -1)
		}
	}
}

// expire answers those whose deadline has come. It reports whether anybody is left.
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

// wake asks somebody else when a replica is slow, and gives up at the deadlines.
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

// recheckPause is short beside silentAfter, which is what it watches for.
const recheckPause = 50 * time.Millisecond

// askFallback asks a node that is no owner when the owners are silent.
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
