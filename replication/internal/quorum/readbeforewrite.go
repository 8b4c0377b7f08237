package quorum

import (
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A write without a causal context replaces the values that its coordinator has. The coordinator
// may be a replica that an earlier write did not wait for, and that write's value would then remain
// as a sibling indefinitely. Such a write therefore first reads the key from the other replicas.
// That costs one round trip for digests, and a second one if they differ.

// prereadOp reads one key of a putOp from other nodes, and adds what it finds to the write's
// context.
type prereadOp struct {
	mode    *Mode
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
const maxPrereadTime = env.SilentAfter

// preread reads the keys of p from the nodes that may have values that this node lacks, and begins
// p afterwards. It returns false if there is no such responsive node; the caller then begins p.
func (qm *Mode) preread(p *putOp) bool {
	nodes := qm.mayHaveMore(p.part, !p.isSloppy(qm.env))
	if len(nodes) == 0 {
		return false
	}
	qm.env.Counts.Looked++
	p.pendingPrereads = 1 + len(p.others)
	p.startPreread(qm.env, nodes, p.op.Key, &p.causalContext)
	for i := range p.others {
		p.startPreread(qm.env, nodes, p.others[i].Key, &p.others[i].causalContext)
	}
	return true
}

func (p *putOp) startPreread(e *env.Env, nodes []ring.NodeID, key []byte, seen *causalContext) {
	l := &prereadOp{mode: p.mode, id: e.NewID(), put: p, key: key, past: seen,
		until: min(e.Now.Since+maxPrereadTime, (e.Now.Since+p.deadline)/2)}
	e.Begin(l.id, l)
	e.Do(&replica.Work{Kind: replica.WorkRead, For: env.ForGet, ID: l.id, Part: p.part, Key: key,
		OnlyDigest: true})
	for _, id := range nodes {
		l.asked = append(l.asked, asked{node: id})
		l.ask(e, &l.asked[len(l.asked)-1], false)
		l.hedgeAt = max(l.hedgeAt, e.Now.Since+e.HedgeDelay(id))
	}
	e.WakeAt(l.id, l.hedgeAt)
	e.WakeAt(l.id, l.until)
}

// mayHaveMore returns the responsive owners that may have data of the partition that this node
// lacks. Unless the quorum is strict or this node is in sync with a majority, it adds one fallback
// replica for each unresponsive owner.
func (qm *Mode) mayHaveMore(part ring.Partition, strict bool) (nodes []ring.NodeID) {
	owners := qm.env.Place.Owners(part)
	known, unavailable := 0, 0
	for _, id := range owners {
		switch {
		case id == qm.env.Self:
			known++
		case qm.env.IsResponsive(id):
			nodes = append(nodes, id)
		default:
			unavailable++
		}
	}
	if strict || known > len(owners)/2 {
		return nodes
	}
	for _, id := range qm.env.Place.Fallbacks(part) {
		if unavailable > 0 && id != qm.env.Self && qm.env.IsResponsive(id) {
			nodes = append(nodes, id)
			unavailable--
		}
	}
	return nodes
}

func (l *prereadOp) ask(e *env.Env, a *asked, full bool) {
	a.state, a.full, a.sent = askedWaiting, full, e.Now.Since
	m := env.Message{Kind: env.MsgRead, ID: l.id, Key: l.key}
	if !full {
		m.Flags = env.FlagDigest
	}
	e.Send(a.node, env.ClassRequest, &m)
	e.RequestSent(a.node)
}

// localRead handles the local read. It ignores errors, which the write itself will report.
func (l *prereadOp) localRead(e *env.Env, w *replica.Work) {
	l.read, l.digest = true, w.Result.Digest
	l.check(e)
}

// readAck handles a peer's digest or object.
func (l *prereadOp) readAck(e *env.Env, from ring.NodeID, m *env.Message) {
	for i := range l.asked {
		a := &l.asked[i]
		if a.node != from || a.state != askedWaiting || a.full && m.Flags&env.FlagFound == 0 &&
			m.Ack == env.AckOK {
			continue // or a duplicate response to the digest request
		}
		e.RequestDone(from, e.Now.Since-a.sent)
		a.state, a.digest = askedResponded, m.Digest
		if m.Ack != env.AckOK {
			a.state = askedFailed
		} else if a.full {
			l.learn(e, m.Object)
		}
	}
	l.check(e)
}

// learn merges the clock of an encoded object into the write's causal context.
func (l *prereadOp) learn(e *env.Env, object []byte) {
	if len(object) == 0 {
		return // purged in the meantime
	}
	o, err := version.DecodeObject(object)
	if err != nil {
		e.Counts.Malformed++
		return
	}
	l.past.seen, l.past.newest = l.past.seen.Merge(o.Clock), max(l.past.newest, o.MaxStamp())
}

// check requests the objects whose digests differ from the local one. It begins the write when all
// nodes have responded, or when it has waited long enough.
func (l *prereadOp) check(e *env.Env) {
	waiting, heard := !l.read, 0
	for i := range l.asked {
		a := &l.asked[i]
		if l.read && a.state == askedResponded && !a.full && a.digest != 0 && a.digest != l.digest {
			l.ask(e, a, true)
		}
		waiting = waiting || a.state == askedWaiting
		if a.state == askedResponded {
			heard++
		}
	}
	owners := len(e.Place.Owners(l.put.part))
	if e.Place.Owns(e.Self, l.put.part) && l.mode.catchUp.ReadsCount(l.put.part) {
		heard++
	}
	if waiting && e.Now.Since < l.until && (e.Now.Since < l.hedgeAt || heard <= owners/2) {
		return
	}
	e.End(l.id)
	for i := range l.asked {
		if l.asked[i].state == askedWaiting {
			e.RequestDone(l.asked[i].node, -1)
		}
	}
	if l.put.pendingPrereads--; l.put.pendingPrereads > 0 {
		return
	}
	if e.Now.Since >= l.put.deadline {
		e.Counts.Unavailable++
		e.Reject(l.put.from, &wire.UnavailableError{Need: l.put.need})
		return
	}
	p := l.put
	if !e.Place.Owns(e.Self, p.part) &&
		e.Forward(p.from, p.part, p.op.AppendTo(nil), p.deadline) {
		return // an owner has become reachable
	}
	p.begin(e)
}

func (l *prereadOp) Wake(e *env.Env) { l.check(e) }
