package replication

import (
	"bytes"
	"errors"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// putOp is a write that this node coordinates. It gives the write a dot in its own store, sends the
// merged object to every other owner at once, and answers when W of them hold it as durably as was
// asked. It lives on until all have answered or the time is up, and then leaves hints for those
// that did not.
//
// The writes of a batch go this way together: each node stores all of them at once or none, and
// counts when it holds all.
type putOp struct {
	id              uint64 // of the operation and of its work
	messageID       uint64 // of its messages: an answer to an earlier one says nothing
	stamp           uint64 // of the partition when the targets were planned
	from            origin
	op              wire.Op
	part            ring.Partition
	began           time.Duration
	deadline        time.Duration
	need            int
	targets         []target
	unassigned      []ring.NodeID // owners that nobody stands in for yet
	written         bool          // here, if not durably yet
	object          []byte        // encoded, from then on until the write is answered
	causalContext                 // what the write has seen, then that of the object
	others          []*otherWrite // of a batch
	pendingPrereads int           // keys of which others are asked what they have
	replied         bool
	repliedAt       time.Duration
	lingering       bool
	alarm           alarm // for the next check whether targets are unresponsive, and the deadline
}

// causalContext is a clock, and the greatest stamp of what it covers.
type causalContext struct {
	seen   version.Clock
	newest version.Stamp
}

// otherWrite is a write of a batch beside the first one.
type otherWrite struct {
	wire.Write
	causalContext
	object []byte // see putOp
}

// target is a node that is to hold the write, for an owner: itself, or one that it stands in for.
type target struct {
	node, owner ring.NodeID
	state       targetState
	sent        time.Duration
	replaced    bool // somebody else has been asked as well
	refused     int  // because one of the two did not know the present owners
}

type targetState uint8

const (
	targetWaiting targetState = iota
	targetHolds
	targetFailed
)

const (
	// hintGrace is how long after its deadline a write waits for late answers before it leaves
	// hints.
	hintGrace = time.Second
	// lingerTime is as long as a write that was answered has, however late its deadline: an owner
	// that has lost a message lacks the write until there is a hint.
	lingerTime = 10 * time.Second
)

// planWrite assigns each owner to itself when it can be reached, else to the next node on the ring
// that can stand in. Whoever is left over is owed the write.
func planWrite(owners, fallbacks []ring.NodeID, sloppy bool, reachable func(ring.NodeID) bool) (
	targets []target, owed []ring.NodeID) {
	targets = make([]target, 0, len(owners))
	for _, owner := range owners {
		if reachable(owner) {
			targets = append(targets, target{node: owner, owner: owner})
			continue
		}
		stood := false
		for sloppy && len(fallbacks) > 0 && !stood {
			next := fallbacks[0]
			fallbacks = fallbacks[1:]
			if reachable(next) {
				targets = append(targets, target{node: next, owner: owner})
				stood = true
			}
		}
		if !stood {
			owed = append(owed, owner)
		}
	}
	return targets, owed
}

// startPut begins a write. What cannot succeed is refused before anything is written.
func (c *Core) startPut(from origin, op wire.Op, raw []byte, deadline time.Duration) {
	part := ring.PartitionOf(op.Key)
	owners := c.place.Owners(part)
	need, err := op.Level.Need(len(owners))
	if err != nil {
		c.refuse(from, err)
		return
	}
	seen, newest, err := c.contextOf(&op)
	if err != nil {
		c.refuse(from, err)
		return
	}
	if err := c.refusesBatch(&op); err != nil {
		c.refuse(from, err)
		return
	}
	if !c.mayBegin(from, op, raw, deadline) {
		return
	}
	own := c.place.Owns(c.self, part)
	if (!own || !c.ready) && c.forward(from, part, raw, deadline) {
		return
	}
	if !own && from.node != "" {
		c.Counts.NotOwned++ // passed on by a node with another placement
		c.refuse(from, &wire.UnavailableError{Need: need})
		return
	}
	p := &putOp{from: from, op: op, part: part, deadline: deadline, need: need,
		causalContext: causalContext{seen, newest}}
	for _, w := range op.Others {
		p.others = append(p.others, &otherWrite{Write: w})
	}
	if op.HasContext || !c.preread(p) {
		p.begin(c)
	}
}

// begin plans who is to hold the write and has this node make its part.
func (p *putOp) begin(c *Core) {
	op, own := &p.op, c.place.Owns(c.self, p.part)
	sloppy := p.isSloppy(c)
	fallbacks := c.place.Fallbacks(p.part)
	can := c.reachable
	if !own {
		if !sloppy || !slices.Contains(fallbacks, c.self) {
			c.Counts.Unavailable++
			c.refuse(p.from, &wire.UnavailableError{Need: p.need})
			return
		}
		fallbacks = append([]ring.NodeID{c.self}, without(fallbacks, c.self)...)
		// The owners that could be sent to are silent, or they had got the request.
		can = c.isResponsive
	}
	ends, err := op.EndsAt(c.expiryTime())
	if err == nil && ends > 0 {
		err = c.clockFault()
	}
	if err != nil {
		c.refuse(p.from, err)
		return
	}
	if c.ready { // else it gives out no dots
		p.targets, p.unassigned = planWrite(c.place.Writers(p.part), fallbacks, sloppy, can)
	}
	p.stamp = c.place.Stamp(p.part)
	if _, enough := c.place.Enough(p.part, op.Level, heldBy(p.targets, false)); !enough {
		c.Counts.Unavailable++
		c.refuse(p.from, &wire.UnavailableError{Need: p.need, Got: len(p.targets)})
		return
	}
	p.id, p.began = c.newID(), c.now.Since
	p.messageID = p.id
	c.begin(p.id, p)
	p.alarm = 0
	p.alarm.set(c, p.id, min(p.deadline, c.now.Since+probeInterval))
	w := c.newWork()
	*w = Work{Kind: WorkUpdate, For: forPut, ID: p.id, Part: p.part, Key: op.Key,
		Value: op.Value, Expires: ends, Tombstone: op.Tombstone, Seen: p.seen, Newest: p.newest,
		Blind: !op.HasContext, Durability: op.Durability}
	for _, o := range p.others {
		w.Others = append(w.Others, &Work{Key: o.Key, Value: o.Value, Expires: ends,
			Tombstone: o.Tombstone, Seen: o.seen, Newest: o.newest})
	}
	for i := range w.NumKeys() {
		if x := w.KeyAt(i); x.Tombstone {
			x.Expires = 0
		}
	}
	for _, id := range p.unassigned {
		if c.hintable(id) || !own {
			w.Targets = append(w.Targets, id.Number())
		}
	}
	for _, t := range p.targets {
		if t.node == c.self && t.owner != c.self {
			w.Targets = append(w.Targets, t.owner.Number())
		}
	}
	if !own && len(w.Targets) == 0 { // an owner until a moment ago: nothing would take this away
		p.failedHere(c, replica.ErrStale)
		return
	}
	c.do(w)
}

func without(ids []ring.NodeID, id ring.NodeID) (rest []ring.NodeID) {
	for _, x := range ids {
		if x != id {
			rest = append(rest, x)
		}
	}
	return rest
}

// contextOf reads the context that came with a write.
func (c *Core) contextOf(op *wire.Op) (version.Clock, version.Stamp, error) {
	if !op.HasContext {
		return nil, 0, nil
	}
	return version.DecodeContext(op.Context, c.cfg.Cluster, op.Key)
}

// stored is told of this node's own part: first when the write is visible, then when it is durable.
func (p *putOp) stored(c *Core, w *Work) {
	switch {
	case w.Kind == WorkHint:
		return // nobody waits for a hint
	case w.Result.Err != nil && !p.written:
		p.failedHere(c, w.Result.Err)
	case w.Result.Err != nil:
		p.mark(c, c.self, targetFailed)
	case !w.Result.Durable:
		p.written, p.object, p.seen = true, w.Result.Encoded, w.Result.Object.Clock
		p.newest = w.Result.Object.MaxStamp()
		p.op.Value, p.op.Others = nil, nil // they are in the objects
		for i, o := range p.others {
			o.Value, o.object = nil, w.Others[i].Result.Encoded
		}
		if !p.followTopology(c) {
			p.sendFrom(c, 0)
		}
	default:
		p.mark(c, c.self, targetHolds)
	}
	if c.ops[p.id] == p {
		p.check(c)
	}
}

// failedHere ends a write that this node could not begin. Another owner may be able to.
func (p *putOp) failedHere(c *Core, err error) {
	c.end(p.id)
	if p.replied {
		return // in doubt, since the deadline
	}
	if err == replica.ErrStale && c.place.Owns(c.self, p.part) {
		p.begin(c) // the owners have changed since it began
		return
	}
	if !errors.Is(err, lsm.ErrInDoubt) && !errors.Is(err, wire.ErrTooManySiblings) &&
		p.from.node == "" {
		raw := p.op.AppendTo(nil)
		if c.forward(p.from, p.part, raw, p.deadline) {
			return
		}
	}
	if errors.Is(err, replica.ErrHintsFull) || errors.Is(err, lsm.ErrTierAway) ||
		err == replica.ErrStale {
		// Nothing is written, and another node can, or this one later.
		c.Counts.Unavailable++
		err = &wire.UnavailableError{Need: p.need}
	}
	c.answer(p.from, wire.AppendOpError(nil, err, true))
}

// sendFrom sends the write to the targets from one on.
func (p *putOp) sendFrom(c *Core, first int) {
	for i := first; i < len(p.targets); i++ {
		if p.targets[i].node != c.self {
			p.sendTo(c, &p.targets[i])
		}
	}
}

func (p *putOp) sendTo(c *Core, t *target) {
	t.sent = c.now.Since
	m := peerMessage{kind: peerWrite, id: p.messageID, durability: p.op.Durability, key: p.op.Key,
		object: p.object}
	for _, o := range p.others {
		m.entries = append(m.entries, replica.Entry{Key: o.Key, Object: o.object})
	}
	if t.owner != t.node {
		m.target = t.owner.Number()
		c.Counts.StoodIn++
	}
	c.send(t.node, ClassRequest, &m)
	c.sent(t.node)
	if p.isSloppy(c) && len(c.place.Fallbacks(p.part)) > 0 { // else nobody could stand in
		c.wakeAt(p.id, c.now.Since+c.hedgeDelay(t.node))
	}
}

// isSloppy reports whether other nodes may stand in for owners.
func (p *putOp) isSloppy(c *Core) bool { return !p.op.Strict && !c.cfg.off.sloppy }

// acked is told what a peer made of the write.
func (p *putOp) acked(c *Core, from ring.NodeID, m *peerMessage) {
	state := targetHolds
	switch {
	case m.id != p.messageID:
		return // it was sent for owners that are others now
	case m.ack == ackStale && p.sendAgain(c, from):
		return
	case m.ack != ackOK:
		state = targetFailed
	}
	p.mark(c, from, state)
	p.check(c)
}

// sendAgain sends the write once more to a node that has refused it because one of the two did not
// know the present owners. By now both do.
func (p *putOp) sendAgain(c *Core, to ring.NodeID) bool {
	if p.followTopology(c) {
		return true
	}
	for i := range p.targets {
		t := &p.targets[i]
		if t.node == to && t.state == targetWaiting && t.refused < maxStaleRetries &&
			p.object != nil {
			t.refused++
			c.settled(to, -1)
			p.sendTo(c, t)
			return true
		}
	}
	return false
}

// maxStaleRetries is how often a message is sent again because the owners are others.
const maxStaleRetries = 3

// followTopology has the write reach the present owners: whoever is not known to hold it is asked
// anew. It reports false when they are those that it was sent to.
func (p *putOp) followTopology(c *Core) bool {
	if p.stamp == c.place.Stamp(p.part) || p.object == nil {
		return false
	}
	p.stamp = c.place.Stamp(p.part)
	if p.messageID != p.id {
		c.end(p.messageID)
	}
	p.messageID = c.newID()
	c.begin(p.messageID, p)
	here := targetWaiting
	p.targets = slices.DeleteFunc(p.targets, func(t target) bool {
		if t.node == c.self {
			here = t.state
		} else if t.state == targetWaiting {
			c.settled(t.node, -1)
		}
		return t.state != targetHolds && t.node != c.self
	})
	var owners, fallbacks []ring.NodeID
	for _, id := range c.place.Writers(p.part) {
		if !slices.ContainsFunc(p.targets, func(t target) bool { return t.owner == id }) {
			owners = append(owners, id)
		}
	}
	for _, id := range c.place.Fallbacks(p.part) {
		if id != c.self && !p.isTarget(id) {
			fallbacks = append(fallbacks, id)
		}
	}
	more, _ := planWrite(owners, fallbacks, p.isSloppy(c), c.reachable)
	for i := range more {
		if more[i].node == c.self {
			more[i].state = here
		}
	}
	p.targets = append(p.targets, more...)
	p.sendFrom(c, len(p.targets)-len(more))
	return true
}

func (p *putOp) mark(c *Core, node ring.NodeID, s targetState) {
	for i := range p.targets {
		t := &p.targets[i]
		if t.node != node || t.state == targetHolds {
			continue
		}
		if t.state == targetWaiting && node != c.self {
			c.settled(node, c.now.Since-t.sent)
		}
		t.state = s
		if s == targetFailed {
			p.addFallback(c, t)
		}
		if node != c.self {
			return
		}
	}
}

// addFallback asks somebody to stand in for the owner of a target that failed or is silent. Once
// the write is answered that is left to hints.
func (p *putOp) addFallback(c *Core, t *target) {
	if p.object == nil || t.replaced || !p.isSloppy(c) {
		return
	}
	for _, id := range c.place.Fallbacks(p.part) {
		if p.isTarget(id) || !c.reachable(id) || id == c.self {
			continue
		}
		t.replaced = true
		p.targets = append(p.targets, target{node: id, owner: t.owner})
		p.sendTo(c, &p.targets[len(p.targets)-1])
		return
	}
}

func (p *putOp) isTarget(id ring.NodeID) bool {
	for i := range p.targets {
		if p.targets[i].node == id {
			return true
		}
	}
	return false
}

// heldBy says for whom the targets are to hold a write or, with surely, who says that he does.
func heldBy(targets []target, surely bool) []ring.Held {
	all := make([]ring.Held, 0, 4) // on the stack of the caller
	for i := range targets {
		if t := &targets[i]; !surely || t.state == targetHolds {
			all = append(all, ring.Held{Node: t.node, Owner: t.owner})
		}
	}
	return all
}

// check answers when it can and ends when nothing more can come.
func (p *putOp) check(c *Core) {
	p.followTopology(c)
	waiting := false
	for i := range p.targets {
		waiting = waiting || p.targets[i].state == targetWaiting
	}
	if !p.replied {
		p.tryReply(c, waiting && !p.isHopeless(c))
	}
	if !waiting || p.replied && c.now.Since >= p.hintTime() {
		p.finish(c)
	} else if p.replied {
		p.linger(c)
	}
}

// isHopeless reports whether the write can succeed only with acknowledgements that are lost.
func (p *putOp) isHopeless(c *Core) bool {
	if p.object == nil || c.now.Since < p.began+probeInterval {
		return false // not sent yet, or too early to tell
	}
	possible := slices.DeleteFunc(slices.Clone(p.targets), func(t target) bool {
		return t.state == targetFailed ||
			t.state == targetWaiting && c.isResponseLost(t.node, t.sent)
	})
	_, isEnough := c.place.Enough(p.part, p.op.Level, heldBy(possible, false))
	return !isEnough
}

// tryReply answers when enough nodes hold the write, or when no more can.
func (p *putOp) tryReply(c *Core, waiting bool) {
	nodes, enough := c.place.Enough(p.part, p.op.Level, heldBy(p.targets, true))
	switch {
	case enough && p.op.Kind == wire.KindBatch:
		p.reply(c, wire.AppendBatchAnswer(nil, nodes))
	case enough:
		p.reply(c, wire.AppendWriteAnswer(nil, p.seen, p.newest, c.cfg.Cluster, p.op.Key, nodes))
	case !waiting || c.now.Since >= p.deadline:
		c.Counts.InDoubt++
		p.reply(c, wire.AppendOpError(nil, &wire.InDoubtError{Need: p.need, Got: len(nodes)}, true))
	}
}

// hintTime is when a write that was answered waits no longer for those that have not.
func (p *putOp) hintTime() time.Duration {
	return max(min(p.deadline, p.began+lingerTime), p.repliedAt) + hintGrace
}

// linger keeps of a write that was answered what its hints take: nothing bounds how many of them
// there are while an owner is silent. The key is copied because it is a part of the request, which
// holds the value too.
func (p *putOp) linger(c *Core) {
	p.object = nil
	if !p.lingering {
		p.lingering = true
		p.op = wire.Op{Key: bytes.Clone(p.op.Key), Durability: p.op.Durability}
		for i, o := range p.others {
			p.others[i] = &otherWrite{Write: wire.Write{Key: bytes.Clone(o.Key)}}
		}
		c.wakeAt(p.id, p.hintTime())
	}
}

func (p *putOp) reply(c *Core, answer []byte) {
	p.replied, p.repliedAt = true, c.now.Since
	c.answer(p.from, answer)
}

// finish leaves hints for the owners that neither hold the write nor have somebody who holds it for
// them, and ends the operation.
func (p *putOp) finish(c *Core) {
	c.end(p.id)
	c.end(p.messageID)
	for i := range p.targets {
		if t := &p.targets[i]; p.written && t.node != c.self && t.state == targetWaiting {
			c.settled(t.node, -1) // stand-ins too
		}
	}
	var owed []uint32
	for _, owner := range c.place.Writers(p.part) {
		held := false
		for i := range p.targets {
			t := &p.targets[i]
			held = held || t.owner == owner && t.state == targetHolds
		}
		if !held && owner != c.self && c.hintable(owner) {
			owed = append(owed, owner.Number())
		}
	}
	if len(owed) == 0 || !p.written {
		return
	}
	w := &Work{Kind: WorkHint, For: forNothing, Part: p.part, Key: p.op.Key, Targets: owed,
		Durability: p.op.Durability}
	for _, o := range p.others {
		w.Others = append(w.Others, &Work{Key: o.Key})
	}
	c.do(w)
}

// wake looks after silent targets and the deadline.
func (p *putOp) wake(c *Core) {
	if p.object != nil { // written here, not answered
		for i := range len(p.targets) {
			t := &p.targets[i]
			if t.state == targetWaiting && t.node != c.self &&
				c.now.Since >= t.sent+c.hedgeDelay(t.node) {
				p.addFallback(c, t)
			}
		}
	}
	p.check(c)
	if p.alarm.rings(c) && !p.replied && c.ops[p.id] == p {
		p.alarm.set(c, p.id, min(p.deadline, c.now.Since+probeInterval))
	}
}
