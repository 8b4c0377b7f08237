package replication

import (
	"fmt"
	"time"

	"kvd/replication/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// casOp is a read or a change of a key in a linearizable bucket. The partition leader
// (linear_leader.go) executes all such requests of a partition, and other nodes forward them to it.
type casOp struct {
	id       uint64
	from     origin
	op       wire.Op
	raw      []byte
	part     ring.Partition
	began    time.Duration
	deadline time.Duration
	alarm    alarm
	request  *cas.Request // set while this node executes it as the leader
	to       ring.NodeID  // set while it is forwarded
	sending  uint64       // ID of the forwarded message, which is executed only once
	sent     time.Duration
}

const (
	casPause = 10 * time.Millisecond // before a request looks for a leader again
	// between checks that the leader still responds
	leaderCheckInterval = 100 * time.Millisecond
	// the leader gives up first: it knows whether it proposed
	casEarly = 50 * time.Millisecond
	// casRedirects is how long a request may be redirected to an unresponsive leader. The other
	// owners notice a dead leader sooner; after this, only this node cannot reach it.
	casRedirects = time.Second
)

// errNotAsRead rejects a write whose causal context is outdated. Released clients know this status.
var errNotAsRead = fmt.Errorf("%w: the key has changed since it was read; read it again",
	wire.ErrBadRequest)

// isLinearizable reports whether key is in a linearizable bucket.
func (c *Core) isLinearizable(key []byte) bool { return c.cfg.Policy(key) == version.Linearizable }

// startCas begins a request for a key in a linearizable bucket. It ignores the request's
// consistency level and durability. A client that does not know such buckets writes with the causal
// context of a read; that write succeeds only if the key is unchanged.
func (c *Core) startCas(from origin, op wire.Op, raw []byte, deadline time.Duration) {
	if !c.mayBegin(from, op, raw, deadline) {
		return
	}
	var err error
	if op.Make, err = changeOf(&op, c.cfg.Cluster); err != nil {
		c.refuse(from, err)
		return
	}
	r := &casOp{id: c.newID(), from: from, op: op, raw: raw, part: ring.PartitionOf(op.Key),
		began: c.now.Since, deadline: deadline}
	c.begin(r.id, r)
	r.route(c)
}

// changeOf converts a request to a conditional change. cluster is the cluster ID, or 0 on a
// standalone node.
func changeOf(op *wire.Op, cluster uint64) (m wire.Change, err error) {
	if op.Kind != wire.KindWrite {
		return op.Make, nil
	}
	m.Value = op.Value
	if op.Tombstone {
		m.Do = wire.DoDelete
	}
	if op.HasContext {
		isVersion := false
		m.If = wire.IfVersion
		// A vector clock matches no version.
		if m.At, isVersion = wire.VersionOf(op.Context); !isVersion {
			m.At = 0
			_, _, err = version.DecodeContext(op.Context, cluster, op.Key)
		}
	}
	return m, err
}

// mayLead reports whether this node can be the leader of a partition.
func (c *Core) mayLead(part ring.Partition) bool {
	return c.ready && c.cfg.Disk != 0 && c.place.Writes(c.self, part) &&
		c.replica.CanVote(part)
}

// leaderOf returns the node that should lead a partition: the last known leader if it is
// responsive, and otherwise the first responsive owner. It returns "" if there is none.
func (c *Core) leaderOf(part ring.Partition) ring.NodeID {
	if l := c.leads[part]; l != nil && l.lead.Round != 0 && c.mayLead(part) {
		return c.self
	}
	switch id := c.leaders[part]; {
	case id == c.self && c.mayLead(part): // another node has redirected here
		return id
	case id != c.self && c.place.Writes(id, part) && c.isResponsive(id):
		return id
	}
	for _, id := range c.place.Owners(part) {
		if id == c.self && c.mayLead(part) || id != c.self && c.isResponsive(id) {
			return id
		}
	}
	return ""
}

// route executes the request locally, forwards it to the leader, or redirects its sender.
func (r *casOp) route(c *Core) {
	c.end(r.sending)
	r.request, r.to = nil, ""
	to := c.leaderOf(r.part)
	switch {
	case to == c.self:
		r.begin(c)
	case to == "":
		r.wakeIn(c, casPause) // an owner may become responsive
	case r.from.node == "":
		r.pass(c, to)
	case r.isFor(c, to):
		r.begin(c)
	default:
		c.probe(to) // the sender may have come here because the leader is dead
		r.answer(c, wire.AppendOpError(nil, &wire.HolderError{Node: to.Number()}, true))
	}
}

// isFor reports whether this node should execute a forwarded request although leaderOf returned to:
// the sender takes this node for the leader, and this node knows of no leader other than the
// sender.
func (r *casOp) isFor(c *Core, to ring.NodeID) bool {
	return r.from.node != "" && c.mayLead(r.part) &&
		(to == r.from.node || to != c.leaders[r.part])
}

// begin queues the request at this node's partition leader.
func (r *casOp) begin(c *Core) {
	ends, err := r.op.EndsAt(c.expiryTime())
	if err == nil && ends > 0 {
		err = c.clockFault()
	}
	if err != nil {
		r.answer(c, wire.AppendOpError(nil, err, true))
		return
	}
	r.request = &cas.Request{IsRead: r.op.Kind == wire.KindRead, Make: r.op.Make, Ends: ends, Of: r}
	r.wakeIn(c, probeInterval)
	l := c.leadOf(r.part)
	l.lead.Add(r.op.Key, r.request, c.expiryTime())
	l.goOn(c)
}

// pass forwards the request.
func (r *casOp) pass(c *Core, to ring.NodeID) {
	r.to, r.sent, r.sending = to, c.now.Since, c.newID()
	c.begin(r.sending, r)
	c.sent(to)
	c.Counts.Forwarded++
	left := max(r.deadline-c.now.Since, 0)
	left -= min(left/4, casEarly)
	c.send(to, ClassRequest, &peerMessage{kind: peerForward, id: r.sending,
		millis: uint64(left / time.Millisecond), body: r.raw})
	r.wakeIn(c, leaderCheckInterval)
}

// passed handles the response to the forwarded request.
func (r *casOp) passed(c *Core, from ring.NodeID, m *peerMessage) {
	body := m.body
	if m.id != r.sending {
		return
	}
	c.end(r.sending)
	c.settled(from, c.now.Since-r.sent)
	if _, err := wire.DecodeAnswer(body); err != nil {
		if h, ok := err.(*wire.HolderError); ok {
			leader, _ := c.place.ByNumber(h.Node)
			r.redirected(c, from, leader.ID)
			return
		}
	}
	if c.place.Writes(from, r.part) {
		c.leaders[r.part] = from
	}
	r.answer(c, append([]byte(nil), body...))
}

// redirected handles the response of a node that has not executed the request and names the leader.
func (r *casOp) redirected(c *Core, from, leader ring.NodeID) {
	c.leaders[r.part], r.to = leader, ""
	switch {
	case leader != from && c.isResponsive(leader):
		r.route(c)
	case c.isUnresponsive(leader) && c.now.Since >= r.began+casRedirects:
		r.giveUp(c)
	default:
		r.wakeIn(c, casPause)
	}
}

// wakeIn schedules the next wake, at the deadline at the latest.
func (r *casOp) wakeIn(c *Core, d time.Duration) {
	r.alarm.set(c, r.id, min(c.now.Since+d, r.deadline))
}

// wake gives up at the deadline, or earlier if the nodes that the request needs are unresponsive.
func (r *casOp) wake(c *Core) {
	if !r.alarm.rings(c) {
		return
	}
	switch now := c.now.Since; {
	case now >= r.deadline:
		r.giveUp(c)
	case r.to != "":
		r.checkLeader(c)
	case now >= r.began+probeInterval && c.lacksQuorum(r.part):
		r.giveUp(c)
	case r.request == nil:
		r.route(c)
	default:
		r.wakeIn(c, probeInterval)
	}
}

// checkLeader stops waiting for a leader that does not respond. A read is repeated elsewhere at the
// first suspicion. A write cannot be, because the leader may have applied it.
func (r *casOp) checkLeader(c *Core) {
	to, since := r.to, c.link(r.to).since
	isLost := c.isResponseLost(to, r.sent)
	isBroken := since > r.sent && c.now.Since >= since+leaderCheckInterval
	switch isRead := r.op.Kind == wire.KindRead; {
	case isRead && (isBroken || !c.isResponsive(to)):
		r.route(c) // before settled, so that the silent leader is not chosen again
		c.settled(to, -1)
	case isLost:
		r.giveUp(c)
	default:
		r.wakeIn(c, leaderCheckInterval)
	}
}

// giveUp fails the request: as in doubt if it may have been applied, and otherwise as unavailable.
func (r *casOp) giveUp(c *Core) {
	need := len(c.place.Owners(r.part))/2 + 1
	mayHave := r.to != "" && r.op.Kind != wire.KindRead
	if r.to != "" {
		c.settled(r.to, -1)
	}
	if r.request != nil {
		r.request.IsGone = true
		mayHave = r.request.IsSent
	}
	if mayHave {
		c.Counts.InDoubt++
		r.answer(c, wire.AppendOpError(nil, &wire.InDoubtError{Need: need}, true))
		return
	}
	c.Counts.Unavailable++
	r.answer(c, wire.AppendOpError(nil, &wire.UnavailableError{Need: need}, true))
}

// done responds with the outcome that the local leader has reached.
func (r *casOp) done(c *Core) {
	q := r.request
	if q == nil || q.IsGone {
		return
	}
	q.Outcome.Node = c.self.Number()
	if e, ok := q.Err.(*wire.ConditionError); ok {
		e.Node = q.Outcome.Node
		if r.op.Kind == wire.KindWrite {
			q.Err = errNotAsRead
		}
	}
	switch {
	case q.Err != nil:
		r.answer(c, wire.AppendOpError(nil, q.Err, true))
	case r.op.Kind == wire.KindRead:
		detail := wire.Detail{Revision: q.Revision, Now: c.expiryTime()}
		r.answer(c, detail.AppendTo(wire.AppendReadOutcome(nil, &r.op, &q.Outcome), &r.op))
	case r.op.Kind == wire.KindWrite:
		r.answer(c, wire.AppendWriteOutcome(nil, &q.Outcome))
	default:
		r.answer(c, wire.AppendOutcome(nil, &q.Outcome))
	}
}

func (r *casOp) answer(c *Core, answer []byte) {
	c.end(r.id)
	c.end(r.sending)
	c.answer(r.from, answer)
}
