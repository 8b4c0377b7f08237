package replication

import (
	"slices"
	"time"

	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A write without a causal context replaces the values that its coordinator has. A node that has
// restarted or reconnected may lack values that other replicas have, and those would remain as
// siblings indefinitely. Until the node is in sync for the partition (see Core.isInSyncWith), such
// a write therefore first reads the key from the other replicas. That costs one round trip for
// digests, and a second one if they differ.

// prereadOp reads one key of a putOp from other nodes, and adds what it finds to the write's
// context.
type prereadOp struct {
	id      uint64
	put     *putOp
	key     []byte
	past    *causalContext // the context to extend
	read    bool           // the local read has completed
	digest  uint64         // of the local object
	asked   []asked
	hedgeAt time.Duration // from then on a majority of the owners suffices
	until   time.Duration // from then on the write proceeds regardless
}

// maxPrereadTime limits the delay of a write. A node that has not responded by then counts as
// silent.
const maxPrereadTime = silentAfter

// preread reads the keys of p from the nodes that may have values that this node lacks, and begins
// p afterwards. It returns false if there is no such responsive node; the caller then begins p.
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

// mayHaveMore returns the responsive owners that may have data of the partition that this node
// lacks. Unless the quorum is strict or this node is in sync with a majority, it adds one fallback
// replica for each unresponsive owner.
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

// mayBeBypassed reports whether an owner is unresponsive but not Down. The writes that such an
// owner coordinates may reach only the other replicas.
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

// localRead handles the local read. It ignores errors, which the write itself will report.
func (l *prereadOp) localRead(c *Core, w *Work) {
	l.read, l.digest = true, w.Result.Digest
	l.check(c)
}

// readAck handles a peer's digest or object.
func (l *prereadOp) readAck(c *Core, from ring.NodeID, m *peerMessage) {
	for i := range l.asked {
		a := &l.asked[i]
		if a.node != from || a.state != askedWaiting || a.full && m.flags&flagFound == 0 &&
			m.ack == ackOK {
			continue // or a duplicate response to the digest request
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

// learn merges the clock of an encoded object into the write's causal context.
func (l *prereadOp) learn(c *Core, object []byte) {
	if len(object) == 0 {
		return // purged in the meantime
	}
	o, err := version.DecodeObject(object)
	if err != nil {
		c.Counts.Malformed++
		return
	}
	l.past.seen, l.past.newest = l.past.seen.Merge(o.Clock), max(l.past.newest, o.MaxStamp())
}

// check requests the objects whose digests differ from the local one. It begins the write when all
// nodes have responded, or when it has waited long enough.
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
		return // an owner has become reachable
	}
	p.begin(c)
}

func (l *prereadOp) wake(c *Core) { l.check(c) }
