package replication

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/register"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// bucketOp changes a bucket to or from the linearizable policy. Ordinary objects and Paxos records
// cannot be mixed, so no member may have any data of the bucket at that moment: no object, no
// tombstone, and no object held as a fallback replica.
//
// It first queries all members. If the bucket is empty everywhere, it proposes a topology that
// closes the bucket to writes. When all members have stored that topology and the bucket is still
// empty, it reopens the bucket with the new policy, and otherwise with the old one. Clients retry
// meanwhile.
//
// The rebalance coordinator runs this operation. If it stops midway, its successor continues.
type bucketOp struct {
	id       uint64
	change   ring.Change    // has only Bucket if another coordinator began it
	closed   *ring.Topology // topology that closes the bucket; nil before that
	deadline time.Duration  // for the members' responses
	asked    map[ring.NodeID]time.Duration
	said     map[ring.NodeID]wire.Holding
	asking   []uint64 // IDs of the queries
	done     func(c *Core, before, after *ring.Topology, err error)
}

const (
	bucketPoll = 20 * time.Millisecond // between checks of the responses
	bucketAsk  = time.Second           // before a query is repeated
	bucketTime = 5 * time.Second       // for all members to respond
)

// changeBucket makes a change after which a bucket is, or no longer is, linearizable.
func (c *Core) changeBucket(change ring.Change, deadline time.Duration,
	done func(c *Core, before, after *ring.Topology, err error)) {
	b := &bucketOp{id: c.newID(), change: change, done: done,
		deadline: min(c.innerDeadline(deadline), c.now.Since+bucketTime)}
	b.begin(c)
}

// openBucket completes the change of a bucket that an earlier operation has left closed.
func (c *Core) openBucket(name string) {
	b := &bucketOp{id: c.newID(), change: ring.Change{Bucket: name}, closed: c.topology,
		deadline: c.now.Since + bucketTime,
		done:     func(*Core, *ring.Topology, *ring.Topology, error) {}}
	b.begin(c)
}

// begin queries all members. Rebalancing pauses meanwhile, because each of its steps would change
// the topology.
func (b *bucketOp) begin(c *Core) {
	b.asked, b.said = make(map[ring.NodeID]time.Duration), make(map[ring.NodeID]wire.Holding)
	c.steering.bucket = true
	c.begin(b.id, b)
	b.wake(c)
}

func (b *bucketOp) wake(c *Core) {
	isOpen := false // a response is outstanding
	for _, m := range c.place.Members {
		if _, hasSaid := b.said[m.ID]; hasSaid || m.State == ring.Lost {
			continue
		}
		isOpen = true
		at, isAsked := b.asked[m.ID]
		switch {
		case !c.reachable(m.ID) || c.now.Since >= b.deadline:
			b.judge(c)
			return
		case !isAsked || c.now.Since >= at+bucketAsk:
			b.ask(c, m.ID)
		}
	}
	if !isOpen {
		b.judge(c)
		return
	}
	c.wakeAt(b.id, c.now.Since+bucketPoll)
}

// ask queries a member for its data in the bucket. A member responds only after it has stored the
// topology that closes the bucket.
func (b *bucketOp) ask(c *Core, node ring.NodeID) {
	epoch := uint64(0)
	if b.closed != nil {
		epoch = b.closed.Epoch
	}
	if node == c.self && c.stored < epoch {
		return
	}
	id := c.newID()
	b.asked[node], b.asking = c.now.Since, append(b.asking, id)
	c.begin(id, b)
	if node == c.self {
		c.do(&Work{Kind: WorkHolding, For: forBucket, ID: id, Key: []byte(b.change.Bucket)})
		return
	}
	change, err := json.Marshal(ring.Change{Do: ring.Holding, Bucket: b.change.Bucket})
	if err != nil {
		panic(err) // all fields can be encoded
	}
	c.sendTopology(node)
	op := wire.Op{Kind: wire.KindMembers, Epoch: epoch, OnlyPlan: true, Change: change}
	c.send(node, ClassRequest, &peerMessage{kind: peerForward, id: id,
		millis: uint64(bucketAsk / time.Millisecond), body: op.AppendTo(nil)})
}

// answered records a member's response. A member that has not yet stored the topology is queried
// again.
func (b *bucketOp) answered(from ring.NodeID, answer []byte) {
	var h wire.Holding
	body, err := wire.DecodeAnswer(answer)
	if err == nil {
		err = json.Unmarshal(body, &h)
	}
	if _, isBehind := errors.AsType[*wire.EpochError](err); isBehind {
		delete(b.asked, from)
		return
	}
	if err != nil {
		h.Fault = err.Error()
	}
	b.said[from] = h
}

// judge proceeds to the next phase if the bucket is empty. Otherwise the bucket keeps its old
// policy.
func (b *bucketOp) judge(c *Core) {
	for _, id := range append(b.asking, b.id) {
		c.end(id)
	}
	b.asking, c.steering.bucket = nil, false
	fault := b.fault(c)
	switch {
	case b.closed != nil:
		b.open(c, fault)
	case fault != nil:
		b.done(c, nil, nil, fault)
	default:
		c.choose(b.change, c.now.Since+steerTime,
			func(c *Core, before, after *ring.Topology, err error) {
				if err != nil {
					b.done(c, before, after, err)
					return
				}
				b.closed, b.deadline = after, c.now.Since+bucketTime
				b.begin(c)
			})
	}
}

// fault returns an error that names the members that have data in the bucket or have not responded,
// or nil if there are none.
func (b *bucketOp) fault(c *Core) error {
	var who []string
	for _, m := range c.place.Members {
		h, hasSaid := b.said[m.ID]
		switch {
		case m.State == ring.Lost:
		case !c.reachable(m.ID):
			who = append(who, fmt.Sprintf("%s is down", m.ID))
		case !hasSaid && c.now.Since >= b.deadline:
			who = append(who, fmt.Sprintf("%s does not respond", m.ID))
		case hasSaid && h != wire.Holding{}:
			who = append(who, fmt.Sprintf("%s %v", m.ID, h))
		}
	}
	if len(who) == 0 {
		return nil
	}
	return &ring.ChangeError{Reason: "a bucket can be changed to or from linearizable only while " +
		"it is empty and all nodes are up; " + strings.Join(who, "; ")}
}

// open reopens the bucket: with the new policy if fault is nil, and otherwise with the old one.
func (b *bucketOp) open(c *Core, fault error) {
	name, base := b.change.Bucket, b.closed
	make := func(v register.Value) (register.Value, error) {
		t, err := replica.DecodeTopology(v)
		if err == nil && fault == nil && v.Turn != base.Turn {
			err = errMoved // the bucket may have been open in between
		}
		if err == nil {
			v.Data = t.Reopened(name, fault == nil).AppendTo(nil)
		}
		return v, err
	}
	c.propose(c.now.Since+steerTime, make, func(c *Core, v register.Value, err error) {
		after, faulty := replica.DecodeTopology(v)
		switch {
		case faulty != nil:
			err = faulty
		case err == errMoved && after.Rules().Rule(name).Changes():
			b.closed, b.deadline = after, c.now.Since+bucketTime
			b.begin(c)
			return
		case err == nil || err == errMoved: // or another node has opened it
			if err = fault; after.Rules().Rule(name).Policy.String() == b.change.Rule {
				err = nil
			} else if fault == nil {
				err = &ring.ChangeError{Reason: "the bucket was changed concurrently by another " +
					"request"}
			}
		}
		b.done(c, base, after, err)
	})
}

// holdingOp reports this node's data in a bucket to another node or a client.
type holdingOp struct {
	id   uint64
	from origin
}

// wake implements operation. A holdingOp ends when its Work completes.
func (*holdingOp) wake(*Core) {}

func (c *Core) startHolding(from origin, op *wire.Op, name string) {
	if op.Epoch > c.stored {
		c.refuse(from, &wire.EpochError{Have: op.Epoch, Want: c.stored})
		return
	}
	h := &holdingOp{c.newID(), from}
	c.begin(h.id, h)
	c.do(&Work{Kind: WorkHolding, For: forBucket, ID: h.id, Key: []byte(name)})
}

// held handles the result of a WorkHolding.
func (c *Core) held(w *Work) {
	h := w.Result.Holding
	if w.Result.Err != nil {
		h.Fault = w.Result.Err.Error()
	}
	switch op := c.ops[w.ID].(type) {
	case *bucketOp:
		op.said[c.self] = h
	case *holdingOp:
		c.end(w.ID)
		text, err := json.Marshal(h)
		if err != nil {
			panic(err) // all fields can be encoded
		}
		c.answer(op.from, append([]byte{byte(wire.StatusOK)}, text...))
	}
}

// notLinearizable rejects a condition or a counter outside a linearizable bucket, and says which
// buckets support them.
func (c *Core) notLinearizable() error {
	rules := *c.replica.Rules()
	return fmt.Errorf("%w: %s", wire.ErrNotLinearizable, rules.WayOut())
}
