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

// putOp is a quorum write that this node coordinates. It assigns the write a dot in the local
// store, sends the merged object to all other replicas in parallel, and responds when W nodes have
// stored it with the requested durability. It continues until all targets have responded or time
// out, and then stores hints for the replicas that lack the write.
//
// A multi-key batch takes the same path. Each node stores all of its keys or none.
type putOp struct {
	id              uint64 // identifies the operation and its Work
	messageID       uint64 // ID in its messages; changes with the replicas
	stamp           uint64 // partition epoch for which targets was planned
	from            origin
	op              wire.Op
	part            ring.Partition
	began           time.Duration
	deadline        time.Duration
	need            int
	targets         []target
	unassigned      []ring.NodeID // unreachable owners without a fallback replica
	written         bool          // applied locally, but not necessarily durable
	object          []byte        // encoded; kept from then until the response
	causalContext                 // of the write, and after written of the object
	others          []*otherWrite // further keys of a batch
	pendingPrereads int           // prereadOps in progress
	replied         bool
	repliedAt       time.Duration
	lingering       bool
	alarm           alarm // next check for unresponsive targets, or the deadline
}

// causalContext is a vector clock and the greatest timestamp of the values that it covers.
type causalContext struct {
	seen   version.Clock
	newest version.Stamp
}

// otherWrite is a write of a batch other than the first.
type otherWrite struct {
	wire.Write
	causalContext
	object []byte // see putOp
}

// target is a node that must store the write. It is either the owner itself or that owner's
// fallback replica.
type target struct {
	node, owner ring.NodeID
	state       targetState
	sent        time.Duration
	replaced    bool // a fallback replica has been added for it
	refused     int  // rejections because of a stale partition epoch
}

type targetState uint8

const (
	targetWaiting targetState = iota
	targetHolds
	targetFailed
)

const (
	// hintGrace is how long after its deadline a write waits for late acknowledgments before it
	// stores hints.
	hintGrace = time.Second
	// lingerTime caps the deadline of a write that has already responded. An owner that has lost
	// the message lacks the write until a hint is stored.
	lingerTime = 10 * time.Second
)

// planWrite assigns a target to each owner: the owner itself if it is reachable, and otherwise,
// with a sloppy quorum, the next reachable fallback replica. It returns the owners without a target
// as owed.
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

// startPut begins a write. A write that cannot succeed is rejected before anything is stored.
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
		c.Counts.NotOwned++ // forwarded by a node with another placement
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

// begin chooses the targets and starts the local write.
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
		// Any responsive owner would have received the forwarded request.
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
	if c.ready { // a node that is not ready must not assign dots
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
	// no longer an owner; without a hint the object would stay forever
	if !own && len(w.Targets) == 0 {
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

// contextOf decodes the causal context of a write.
func (c *Core) contextOf(op *wire.Op) (version.Clock, version.Stamp, error) {
	if !op.HasContext {
		return nil, 0, nil
	}
	return version.DecodeContext(op.Context, c.cfg.Cluster, op.Key)
}

// stored handles the local write. It is called when the write is visible, and again when it is
// durable.
func (p *putOp) stored(c *Core, w *Work) {
	switch {
	case w.Kind == WorkHint:
		return // the response does not depend on hints
	case w.Result.Err != nil && !p.written:
		p.failedHere(c, w.Result.Err)
	case w.Result.Err != nil:
		p.mark(c, c.self, targetFailed)
	case !w.Result.Durable:
		p.written, p.object, p.seen = true, w.Result.Encoded, w.Result.Object.Clock
		p.newest = w.Result.Object.MaxStamp()
		p.op.Value, p.op.Others = nil, nil // the encoded objects contain them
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

// failedHere ends a write whose local part has failed, and forwards it to another owner if that is
// safe.
func (p *putOp) failedHere(c *Core, err error) {
	c.end(p.id)
	if p.replied {
		return // already reported as in doubt at the deadline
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
		// Nothing was written, so the client may retry here or on another node.
		c.Counts.Unavailable++
		err = &wire.UnavailableError{Need: p.need}
	}
	c.answer(p.from, wire.AppendOpError(nil, err, true))
}

// sendFrom sends the write to p.targets[first:].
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
	// else there is no fallback to hedge with
	if p.isSloppy(c) && len(c.place.Fallbacks(p.part)) > 0 {
		c.wakeAt(p.id, c.now.Since+c.hedgeDelay(t.node))
	}
}

// isSloppy reports whether the write may use fallback replicas.
func (p *putOp) isSloppy(c *Core) bool { return !p.op.Strict && !c.cfg.off.sloppy }

// acked handles a peer's response to the write.
func (p *putOp) acked(c *Core, from ring.NodeID, m *peerMessage) {
	state := targetHolds
	switch {
	case m.id != p.messageID:
		return // response to a message for the previous replicas
	case m.ack == ackStale && p.sendAgain(c, from):
		return
	case m.ack != ackOK:
		state = targetFailed
	}
	p.mark(c, from, state)
	p.check(c)
}

// sendAgain resends the write to a node that rejected it because the two nodes had different
// partition epochs. They have exchanged the topology since. It reports whether it has handled the
// rejection.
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

// maxStaleRetries limits the resends of a message after rejections for a stale partition epoch.
const maxStaleRetries = 3

// followTopology replans the write after the partition's replicas have changed, and sends it to
// every target that is not known to have it. It returns false if there is nothing to replan.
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

// addFallback sends the write to a fallback replica for the owner of a failed or slow target. After
// the response it does nothing, and hints take over.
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

// heldBy lists the targets with the owners that they represent. With surely, it lists only those
// that have acknowledged the write.
func heldBy(targets []target, surely bool) []ring.Held {
	all := make([]ring.Held, 0, 4) // on the stack of the caller
	for i := range targets {
		if t := &targets[i]; !surely || t.state == targetHolds {
			all = append(all, ring.Held{Node: t.node, Owner: t.owner})
		}
	}
	return all
}

// check responds as soon as the outcome is known, and ends the operation when no target is pending
// or, after the response, when it is time to store hints.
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

// tryReply responds with success if enough nodes have stored the write, and with an InDoubtError if
// the coordinator stops waiting before that.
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

// hintTime returns when a write that has responded stops waiting for the remaining targets.
func (p *putOp) hintTime() time.Duration {
	return max(min(p.deadline, p.began+lingerTime), p.repliedAt) + hintGrace
}

// linger frees all of a completed write except what its hints need, because the number of such
// writes is unbounded while an owner is silent. The key is copied because it aliases the request,
// which also holds the value.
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

// finish ends the operation, and stores a hint for each owner for which neither the owner nor a
// fallback replica has acknowledged the write.
func (p *putOp) finish(c *Core) {
	c.end(p.id)
	c.end(p.messageID)
	for i := range p.targets {
		if t := &p.targets[i]; p.written && t.node != c.self && t.state == targetWaiting {
			c.settled(t.node, -1) // including fallback replicas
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

// wake adds fallback replicas for slow targets, and enforces the deadline.
func (p *putOp) wake(c *Core) {
	if p.object != nil { // written locally, response pending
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
