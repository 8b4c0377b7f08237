package replication

import (
	"cmp"
	"encoding/json"
	"fmt"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// maxRequestTime caps the deadline of a request. Timers and the record that detects a duplicate
// stay in memory until the deadline, even after the response.
const maxRequestTime = time.Minute

// request admits a client request, or rejects it if too many are in flight.
func (c *Core) request(e Event) {
	from := origin{token: e.Token}
	c.pending++
	if c.pending > c.cfg.MaxPending {
		c.Counts.Overloaded++
		c.refuse(from, wire.ErrOverloaded)
		return
	}
	deadline := min(e.Deadline, c.now.Since+maxRequestTime)
	c.serve(from, append([]byte(nil), e.Request...), deadline)
}

// serve decodes and dispatches a request. It takes ownership of raw.
func (c *Core) serve(from origin, raw []byte, deadline time.Duration) {
	op, err := wire.DecodeOp(raw)
	if err == nil {
		err = op.Check()
	}
	if err == nil && c.isMisled(&op) {
		err = &wire.EpochError{Have: op.Epoch, Want: c.place.Epoch}
	}
	if err == nil && op.Kind != wire.KindExplain && len(op.Key) > 0 &&
		c.cfg.Policy(op.Key) == version.Closed {
		err = replica.ErrBucketClosed
	}
	if err != nil {
		c.refuse(from, err)
		return
	}
	switch op.Kind {
	case wire.KindRead, wire.KindWrite, wire.KindChange:
		if c.isLinearizable(op.Key) {
			c.startCas(from, op, raw, deadline)
			return
		}
	}
	switch op.Kind {
	case wire.KindRead:
		c.startGet(from, op, deadline)
	case wire.KindWrite, wire.KindBatch:
		c.startPut(from, op, raw, deadline)
	case wire.KindPage:
		c.startScan(from, op, deadline)
	case wire.KindExplain:
		c.startExplain(from, op, deadline)
	case wire.KindMembers:
		c.startMembers(from, op, raw, deadline)
	case wire.KindChange:
		c.refuse(from, c.notLinearizable())
	case wire.KindRing:
		c.answer(from, append([]byte{byte(wire.StatusOK)}, c.ringJSON()...))
	}
}

// isMisled reports whether a client has chosen this node by an outdated ring. Any node can serve
// any request, but a current owner responds sooner.
func (c *Core) isMisled(op *wire.Op) bool {
	part := op.Part
	switch op.Kind {
	case wire.KindRead, wire.KindWrite, wire.KindBatch, wire.KindChange:
		part = ring.PartitionOf(op.Key)
	case wire.KindPage:
	default:
		return false
	}
	return op.Epoch != 0 && part < ring.Partitions && op.Epoch < c.place.Stamp(part) &&
		!c.place.Owns(c.self, part)
}

func (c *Core) refuse(from origin, err error) {
	c.answer(from, wire.AppendOpError(nil, err, false))
}

// forwardOp is a request that this node has forwarded: a write to an owner, or a membership change
// to the rebalance coordinator.
type forwardOp struct {
	id       uint64
	from     origin
	to       ring.NodeID
	sent     time.Duration
	deadline time.Duration
	doubt    error // error to report if the response is lost; nil if a retry is safe
}

// forward sends a write to the responsive owner with the lowest expected latency. It returns false
// if there is none, or if the request has already been forwarded once.
func (c *Core) forward(from origin, part ring.Partition, raw []byte, deadline time.Duration) bool {
	if from.node != "" {
		return false
	}
	best := ring.NodeID("")
	for _, id := range c.place.Owners(part) {
		if id != c.self && c.isResponsive(id) && (best == "" ||
			c.link(id).cost(c.now.Since) < c.link(best).cost(c.now.Since)) {
			best = id
		}
	}
	if best == "" {
		return false
	}
	c.forwardTo(best, from, raw, deadline, &wire.InDoubtError{Need: 1})
	return true
}

func (c *Core) forwardTo(best ring.NodeID, from origin, raw []byte, deadline time.Duration,
	doubt error) {
	f := &forwardOp{id: c.newID(), from: from, to: best, sent: c.now.Since, deadline: deadline,
		doubt: doubt}
	c.sent(best)
	c.begin(f.id, f)
	c.wakeAt(f.id, min(deadline, c.now.Since+probeInterval))
	c.Counts.Forwarded++
	left := max(deadline-c.now.Since, 0)
	c.send(best, ClassRequest, &peerMessage{kind: peerForward, id: f.id,
		millis: uint64(left / time.Millisecond), body: raw})
}

// wake fails the request at its deadline, or when the response is lost. The other node may have
// executed it.
func (f *forwardOp) wake(c *Core) {
	if c.now.Since < f.deadline && !c.isResponseLost(f.to, f.sent) {
		c.wakeAt(f.id, min(f.deadline, c.now.Since+probeInterval))
		return
	}
	c.end(f.id)
	c.settled(f.to, -1)
	if f.doubt == nil {
		c.Counts.Unavailable++
		c.refuse(f.from, &wire.UnavailableError{Need: 1})
		return
	}
	c.Counts.InDoubt++
	c.answer(f.from, wire.AppendOpError(nil, f.doubt, true))
}

// forwardedHere serves a request that another node has forwarded.
func (c *Core) forwardedHere(from ring.NodeID, m *peerMessage) {
	const most = uint64(maxRequestTime / time.Millisecond)
	left := time.Duration(min(m.millis, most)) * time.Millisecond
	o := origin{from, m.id}
	if c.served[o] {
		return // a duplicate message must not be executed twice
	}
	c.served[o] = true
	id := c.newID()
	c.begin(id, &servedOp{id: id, origin: o, until: c.now.Since + left + servedFor})
	c.wakeAt(id, c.now.Since+left+servedFor)
	c.serve(origin{from, m.id}, append([]byte(nil), m.body...), c.now.Since+left)
}

// servedOp keeps a forwarded request in Core.served for longer than a duplicate message can be in
// flight.
type servedOp struct {
	id     uint64
	origin origin
	until  time.Duration
}

const servedFor = 10 * time.Second

func (s *servedOp) wake(c *Core) {
	if c.now.Since >= s.until {
		delete(c.served, s.origin)
		c.end(s.id)
	}
}

func (c *Core) forwardAnswered(from ring.NodeID, m *peerMessage) {
	switch f := c.ops[m.id].(type) {
	case *forwardOp:
		c.end(f.id)
		c.settled(f.to, c.now.Since-f.sent)
		c.answer(f.from, append([]byte(nil), m.body...))
	case *casOp:
		f.passed(c, from, m)
	case *bucketOp:
		f.answered(from, m.body)
	}
}

// Ring describes the cluster as this node sees it.
func (c *Core) Ring() wire.Ring {
	r := wire.Ring{Epoch: c.place.Epoch, Cluster: fmt.Sprintf("%016x", c.cfg.Cluster),
		Replicas: c.place.N, Self: c.self, Objects: c.replica.ObjectCount(), Level: c.level()}
	if c.topology != nil {
		r.Buckets, r.Generation, r.Restored = c.topology.Buckets, new(c.generation()),
			c.isRestored()
	}
	index := map[ring.NodeID]int{}
	for i, m := range c.place.Members {
		index[m.ID] = i
		rm := wire.RingMember{ID: m.ID, Addr: cmp.Or(m.ClientAddr, m.Addr), Zone: m.Zone,
			Weight: max(m.Weight, 1), State: c.verdict(m.ID).String(), Connected: m.ID == c.self,
			Incarnation: c.incarnationOf(m.ID), Hints: c.replica.Hints().Of(m.ID.Number())}
		rm.Twins = c.duplicatesOf(m.ID)
		if l := c.links[m.ID]; l != nil {
			rm.Connected, rm.Refuses = l.up, l.standing == refusing
			if l.equal > 0 {
				ago := (c.now.Since - l.equal).Seconds()
				rm.EqualSeconds = &ago
			}
		}
		r.Members = append(r.Members, rm)
	}
	for p := range ring.Partitions {
		var owners []int
		for i, id := range c.place.Owners(ring.Partition(p)) {
			owners = append(owners, index[id])
			r.Members[index[id]].Partitions++
			if i == 0 {
				r.Members[index[id]].Primaries++
			}
		}
		r.Owners = append(r.Owners, owners)
	}
	return r
}

func (c *Core) ringJSON() []byte {
	text, err := json.Marshal(c.Ring())
	if err != nil {
		panic(err) // all fields can be encoded
	}
	return text
}
