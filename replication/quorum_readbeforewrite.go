package replication

import (
	"slices"
	"time"

	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A write without a context replaces what its coordinator has of the key. A node that was started
// or connected anew may lack what others have, and the write would stay beside that for ever. So
// until the node has had all of the partition (see isInSyncWith) such a write first looks what
// others have of the key: one round trip, for digests, unless they differ.

// prereadOp is a write that waits for what others have of its key, or of one of its keys.
type prereadOp struct {
	id      uint64
	put     *putOp
	key     []byte
	past    *causalContext // what the write of this key has seen
	read    bool           // this node's own object, whose digest is
	digest  uint64         // this
	asked   []asked
	hedgeAt time.Duration // when it goes on with the answers of most owners
	until   time.Duration // and with whatever there is
}

// maxPrereadTime is how long a write looks at most. Who has not answered by then is silent.
const maxPrereadTime = silentAfter

// preread asks the nodes that may have more of a key than this one. It reports false when there are
// none, or none that can be asked: then the write begins at once.
func (c *Core) preread(p *putOp) bool {
	nodes := c.mayHaveMore(p.part, !p.isSloppy(c))
	if len(nodes) == 0 {
		return false
	}
	c.Counts.Looked++
	p.pendingPrereads = 1 + len(p.others)
	p.startPreread(c, nodes, p.op.Key, &p.causalContext)
	for _, o := range p.others {
		p.startPreread(c, nodes, o.Key, &o.causalContext)
	}
	return true
}

func (p *putOp) startPreread(c *Core, nodes []ring.NodeID, key []byte, seen *causalContext) {
	l := &prereadOp{id: c.newID(), put: p, key: key, past: seen,
		until: min(c.now.Since+maxPrereadTime, p.deadline)}
	c.begin(l.id, l)
	c.do(&Work{Kind: WorkRead, For: forGet, ID: l.id, Part: p.part, Key: key, OnlyDigest: true})
	for _, id := range nodes {
		l.asked = append(l.asked, asked{node: id})
		l.ask(c, &l.asked[len(l.asked)-1], false)
		l.hedgeAt = max(l.hedgeAt, c.now.Since+c.hedgeDelay(id))
	}
	c.wakeAt(l.id, l.hedgeAt)
	c.wakeAt(l.id, l.until)
}

// mayHaveMore lists the owners that may have of a partition what this node lacks and, unless it has
// what most owners have, as many stand-ins as cannot be asked.
func (c *Core) mayHaveMore(part ring.Partition, strict bool) (nodes []ring.NodeID) {
	owners := c.place.Owners(part)
	passedBy := c.mayBeBypassed(owners)
	known, away := 0, 0
	for _, id := range owners {
		switch {
		case id == c.self, !passedBy && c.isInSyncWith(id, part):
			known++
		case c.isResponsive(id):
			nodes = append(nodes, id)
		default:
			away++
		}
	}
	if strict || known > len(owners)/2 {
		return nodes
	}
	for _, id := range c.place.Fallbacks(part) {
		if away > 0 && id != c.self && c.isResponsive(id) {
			nodes = append(nodes, id)
			away--
		}
	}
	return nodes
}

// mayBeBypassed reports whether an owner may be up that has no connection to this node, or a broken
// one: what it takes comes to the others only.
func (c *Core) mayBeBypassed(owners []ring.NodeID) bool {
	return slices.ContainsFunc(owners, func(id ring.NodeID) bool {
		return !c.isResponsive(id) && c.verdict(id) != Down
	})
}

func (l *prereadOp) ask(c *Core, a *asked, full bool) {
	a.state, a.full, a.sent = askedWaiting, full, c.now.Since
	m := peerMessage{kind: peerRead, id: l.id, key: l.key}
	if !full {
		m.flags = flagDigest
	}
	c.send(a.node, ClassRequest, &m)
	c.sent(a.node)
}

// localRead is told what this node has. If that cannot be read, the write will say so.
func (l *prereadOp) localRead(c *Core, w *Work) {
	l.read, l.digest = true, w.Result.Digest
	l.check(c)
}

// readAck is told what a peer has.
func (l *prereadOp) readAck(c *Core, from ring.NodeID, m *peerMessage) {
	for i := range l.asked {
		a := &l.asked[i]
		if a.node != from || a.state != askedWaiting || a.full && m.flags&flagFound == 0 &&
			m.ack == ackOK {
			continue // or it is the answer to the first question
		}
		c.settled(from, c.now.Since-a.sent)
		a.state, a.digest = askedAnswered, m.digest
		if m.ack != ackOK {
			a.state = askedFailed
		} else if a.full {
			l.learn(c, m.object)
		}
	}
	l.check(c)
}

// learn adds an object to what the write has seen.
func (l *prereadOp) learn(c *Core, object []byte) {
	if len(object) == 0 {
		return // forgotten since
	}
	o, err := version.DecodeObject(object)
	if err != nil {
		c.Counts.Malformed++
		return
	}
	l.past.seen, l.past.newest = l.past.seen.Merge(o.Clock), max(l.past.newest, o.MaxStamp())
}

// check asks for the objects that differ from the one here, and begins the write when all have
// answered, or when it has waited long enough for those that have not.
func (l *prereadOp) check(c *Core) {
	waiting, heard := !l.read, 0
	for i := range l.asked {
		a := &l.asked[i]
		if l.read && a.state == askedAnswered && !a.full && a.digest != 0 && a.digest != l.digest {
			l.ask(c, a, true)
		}
		waiting = waiting || a.state == askedWaiting
		if a.state == askedAnswered {
			heard++
		}
	}
	owners := len(c.place.Owners(l.put.part))
	if c.place.Owns(c.self, l.put.part) && c.readsCount(l.put.part) {
		heard++
	}
	if waiting && c.now.Since < l.until && (c.now.Since < l.hedgeAt || heard <= owners/2) {
		return
	}
	c.end(l.id)
	for i := range l.asked {
		if l.asked[i].state == askedWaiting {
			c.settled(l.asked[i].node, -1)
		}
	}
	if l.put.pendingPrereads--; l.put.pendingPrereads > 0 {
		return
	}
	if c.now.Since >= l.put.deadline {
		c.Counts.Unavailable++
		c.refuse(l.put.from, &wire.UnavailableError{Need: l.put.need})
		return
	}
	p := l.put
	if !c.place.Owns(c.self, p.part) &&
		c.forward(p.from, p.part, p.op.AppendTo(nil), p.deadline) {
		return // an owner is there again
	}
	p.begin(c)
}

func (l *prereadOp) wake(c *Core) { l.check(c) }
