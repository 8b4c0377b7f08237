package replication

import (
	"errors"
	"maps"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/cas"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// casState is the Core's state for linearizable buckets.
type casState struct {
	leads     map[ring.Partition]*leadOp
	leaders   map[ring.Partition]ring.NodeID // last reported leader of each partition
	acceptors acceptorRecovery
}

func (c *Core) initCas() {
	c.leads, c.leaders = make(map[ring.Partition]*leadOp), make(map[ring.Partition]ring.NodeID)
	c.acceptors.ops = make(map[ring.Partition]*acceptorRecoveryOp)
	c.replica.SetDisk(c.cfg.Disk)
}

// leadOp connects a cas.Lead to the Core, for a partition that this node leads or tries to lead. It
// is registered as an operation only while it has requests.
type leadOp struct {
	id    uint64
	part  ring.Partition
	lead  cas.Lead
	isOp  bool
	alarm alarm
	next  time.Duration // earliest start of the next round
	tries int           // consecutive rounds lost
}

// paxosResend is the delay before a request is resent to acceptors that have not responded. It is
// long because messages are lost only with a connection, and resending does not help a slow disk.
const paxosResend = 200 * time.Millisecond

func (c *Core) leadOf(part ring.Partition) *leadOp {
	l := c.leads[part]
	if l == nil {
		l = &leadOp{id: c.newID(), part: part}
		l.lead.Enough = func(nodes []ring.NodeID) bool {
			holds := make([]ring.Held, len(nodes))
			for i, id := range nodes {
				holds[i] = ring.Held{Node: id, Owner: id}
			}
			_, ok := c.place.Enough(part, ring.Quorum, holds)
			return ok
		}
		l.lead.Owners = func() []ring.NodeID { return c.place.Writers(part) }
		l.lead.ClockFault = c.clockFault
		c.leads[part] = l
	}
	return l
}

// goOn starts a round if one is needed, sends the pending messages, and responds to the completed
// requests.
func (l *leadOp) goOn(c *Core) {
	if l.lead.Round == 0 && l.lead.IsBusy() {
		l.leadOrPass(c)
	}
	for len(l.lead.Sends)+len(l.lead.Done) > 0 {
		sends, done := l.lead.Sends, l.lead.Done
		l.lead.Sends, l.lead.Done = nil, nil
		for i := range sends {
			l.send(c, &sends[i])
		}
		for _, r := range done {
			if op, isAsked := r.Of.(*casOp); isAsked {
				op.done(c)
			}
		}
	}
	switch isBusy := l.lead.IsBusy(); {
	case !isBusy && l.isOp:
		c.end(l.id)
		l.isOp, l.alarm = false, 0
	case isBusy:
		if !l.isOp {
			l.isOp = true
			c.begin(l.id, l)
		}
		l.alarm.set(c, l.id, c.now.Since+paxosResend)
		if l.lead.Round == 0 && l.next > c.now.Since {
			l.alarm.set(c, l.id, l.next)
		}
	}
}

// leadOrPass reroutes the unsent requests if another node is the leader by now. It starts a new
// round if requests remain, which includes proposals that may still be chosen.
func (l *leadOp) leadOrPass(c *Core) {
	if !c.place.Writes(c.self, l.part) {
		l.lead.GiveUp()
	}
	if to := c.leaderOf(l.part); to != c.self {
		for _, r := range l.lead.Unsent() {
			op, isAsked := r.Of.(*casOp)
			if isAsked && op.isFor(c, to) && !r.IsGone {
				l.lead.Add(op.op.Key, r, c.expiryTime())
				continue
			}
			r.IsGone = true
			if isAsked && op.request == r && c.ops[op.id] == op {
				op.route(c)
			}
		}
	}
	if !l.lead.IsBusy() || c.now.Since < l.next || !c.mayLead(l.part) {
		return
	}
	l.lead.Holder = version.MakeActor(c.self.Number(), c.replica.Incarnation())
	l.lead.Begin(c.replica.PromisedRound(l.part))
}

// lost records the winner of a lost round, and backs off for a random time so that two nodes do not
// preempt each other forever.
func (l *leadOp) lost(c *Core, holder version.Actor) {
	if m, ok := c.place.ByNumber(holder.Node()); ok {
		c.leaders[l.part] = m.ID
	}
	pause := 50*time.Millisecond + time.Duration(c.cfg.Rand.Int64N(int64(150*time.Millisecond)))
	l.next = c.now.Since + pause<<min(l.tries, 3)
	l.tries++
}

func (l *leadOp) wake(c *Core) {
	if !l.alarm.rings(c) {
		return
	}
	l.lead.Again()
	l.goOn(c)
}

// send sends a Paxos request to the acceptors, which may include this node.
func (l *leadOp) send(c *Core, s *cas.Send) {
	if s.Round != l.lead.Round {
		return // the round has ended
	}
	to := []ring.NodeID{s.To}
	if s.To == "" {
		to = c.place.Writers(l.part)
	}
	var body []byte
	for _, id := range to {
		switch {
		case slices.Contains(s.But, id):
		case id == c.self:
			c.answerLeader(id, l.part, s.Message)
		default:
			if body == nil {
				body = s.AppendTo(nil)
			}
			c.send(id, ClassRequest, &peerMessage{kind: peerCas, part: l.part, body: body})
		}
	}
}

// answerLeader passes a leader's request to the local acceptor.
func (c *Core) answerLeader(from ring.NodeID, part ring.Partition, m cas.Message) {
	c.do(&Work{Kind: WorkAnswer, For: forCas, From: from, Part: part, Key: m.Key,
		Question: &replica.PaxosRequest{Request: m}})
}

// casMessage dispatches the peer messages of linearizable buckets.
func (c *Core) casMessage(from ring.NodeID, m *peerMessage) {
	switch m.kind {
	case peerCas:
		c.paxosMessage(from, m)
	case peerRecords:
		c.recordsMessage(from, m)
	case peerCopies:
		c.copiesMessage(from, m)
	}
}

// casWork dispatches the completed Work of linearizable buckets.
func (c *Core) casWork(w *Work) {
	switch w.For {
	case forCas:
		c.acceptorResponded(w)
	case forAcceptorRecovery:
		c.acceptorRecoveryWork(w)
	case forRecords:
		c.hasRecords(w)
	case forCopies:
		if w.Result.Err == nil {
			c.Counts.RepairsReceived += uint64(len(w.Entries))
		}
		if len(w.Entries) > 0 {
			c.send(w.From, ClassRequest, &peerMessage{kind: peerWriteAck, ack: ackOf(w.Result.Err)})
		}
		if w.Result.Gen > 0 {
			c.send(w.From, ClassBulk, &peerMessage{kind: peerCopies, part: w.Part,
				digest: w.Result.Gen})
		}
	}
}

// paxosMessage handles a leader's request or an acceptor's response.
func (c *Core) paxosMessage(from ring.NodeID, m *peerMessage) {
	about, err := cas.DecodeMessage(append([]byte(nil), m.body...))
	switch {
	case err != nil || len(about.Key) > 0 && ring.PartitionOf(about.Key) != m.part:
		c.Counts.Malformed++
	case about.Kind.IsAnswer():
		c.link(from).replied(c.now.Since)
		c.paxosResponse(from, m.part, &about)
	default:
		c.answerLeader(from, m.part, about)
	}
}

// acceptorResponded sends the local acceptor's response, once it is durable if it must be.
func (c *Core) acceptorResponded(w *Work) {
	q := w.Question
	switch err := w.Result.Err; {
	case err == replica.ErrStale || errors.Is(err, lsm.ErrInDoubt): // the leader will resend
		return
	case err != nil:
		if l := c.leads[w.Part]; l != nil && w.From == c.self {
			l.lead.Failure = err
		}
		q.Response = cas.Message{Kind: q.Request.Kind + 1, Verdict: cas.Failed,
			Round: q.Request.Round,
			ID:    q.Request.ID, Key: q.Request.Key}
	case q.NeedsSync && !w.Result.Durable:
		return
	}
	if w.Result.Durable {
		c.replica.MarkPromiseDurable(w.Part, q.Response.Last)
	}
	if q.Request.Holder == cas.Closed {
		delete(c.leaders, w.Part) // the previous leader has lost its round
	}
	if w.From == c.self {
		c.paxosResponse(c.self, w.Part, &q.Response)
		return
	}
	c.send(w.From, ClassRequest, &peerMessage{kind: peerCas, part: w.Part,
		body: q.Response.AppendTo(nil)})
}

func (c *Core) paxosResponse(from ring.NodeID, part ring.Partition, m *cas.Message) {
	if e, ok := c.ops[m.ID].(*explainOp); ok { // IDs of leader requests never collide with it
		e.promised(c, from, m)
		return
	}
	if o := c.acceptors.ops[part]; o != nil {
		o.closed(c, from, m)
		return
	}
	l := c.leads[part]
	if l == nil {
		return
	}
	had := l.lead.Round != 0
	l.lead.Take(from, m, c.expiryTime())
	switch {
	case l.lead.IsLeading:
		l.tries = 0
	case had && l.lead.Round == 0:
		l.lost(c, m.Holder)
	}
	l.goOn(c)
}

// followRules fails the requests for keys whose bucket is no longer linearizable.
func (c *Core) followRules() {
	isOver := func(key string) bool { return !c.isLinearizable([]byte(key)) }
	for _, part := range slices.Sorted(maps.Keys(c.leads)) {
		l := c.leads[part]
		l.lead.Drop(isOver, c.notLinearizable())
		l.goOn(c)
	}
}

// followCas ends the round of a partition whose owners have changed.
func (c *Core) followCas(part ring.Partition) {
	delete(c.leaders, part)
	if l := c.leads[part]; l != nil {
		l.lead.End()
		l.next = 0
		l.goOn(c)
	}
}

// expireKey deletes an expired value if this node is the partition's leader. It does so by reading
// the key, because a read deletes an expired value, but no client may ever read it.
func (c *Core) expireKey(part ring.Partition, key []byte) {
	if l := c.leadOf(part); c.leaderOf(part) == c.self && !l.lead.IsAsked(key) {
		l.lead.Add(key, &cas.Request{IsRead: true}, c.expiryTime())
		l.goOn(c)
	}
}

// isExpiring reports whether the local leader still has a request for the key in progress.
func (c *Core) isExpiring(part ring.Partition, key []byte) bool {
	return c.leaderOf(part) == c.self && c.leadOf(part).lead.IsAsked(key)
}
