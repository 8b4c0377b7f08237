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

// bucketOp has a bucket become linearizable, or stop to be. What is written before and after that
// is of two kinds that do not mix, so no member may have anything of the bucket at that moment: no
// object, no deletion, nothing kept for others.
//
// All members are asked what they have. If that is nothing, a topology is chosen in which the
// bucket is closed: who follows it takes nothing more. When all have stored that and still have
// nothing, the bucket is opened under its next policy, else as it was. Clients try again meanwhile.
//
// The steward does this. If it ends amid it, the next one goes on.
type bucketOp struct {
	id       uint64
	change   ring.Change    // only the bucket is known if another steward has begun
	closed   *ring.Topology // in which the bucket is; nil while it is open
	deadline time.Duration  // for the answers of the members
	asked    map[ring.NodeID]time.Duration
	said     map[ring.NodeID]wire.Holding
	asking   []uint64 // the ids of the questions
	done     func(c *Core, before, after *ring.Topology, err error)
}

const (
	bucketPoll = 20 * time.Millisecond // between two looks
	bucketAsk  = time.Second           // until a member is asked again
	bucketTime = 5 * time.Second       // for the answers of all
)

// changeBucket makes a change after which a bucket is, or no longer is, linearizable.
func (c *Core) changeBucket(change ring.Change, deadline time.Duration,
	done func(c *Core, before, after *ring.Topology, err error)) {
	b := &bucketOp{id: c.newID(), change: change, done: done,
		deadline: min(c.innerDeadline(deadline), c.now.Since+bucketTime)}
	b.begin(c)
}

// openBucket goes on with a bucket that somebody has closed.
func (c *Core) openBucket(name string) {
	b := &bucketOp{id: c.newID(), change: ring.Change{Bucket: name}, closed: c.topology,
		deadline: c.now.Since + bucketTime,
		done:     func(*Core, *ring.Topology, *ring.Topology, error) {}}
	b.begin(c)
}

// begin asks all members what they have. Partitions take no step meanwhile: each would be another
// topology.
func (b *bucketOp) begin(c *Core) {
	b.asked, b.said = make(map[ring.NodeID]time.Duration), make(map[ring.NodeID]wire.Holding)
	c.steering.bucket = true
	c.begin(b.id, b)
	b.wake(c)
}

func (b *bucketOp) wake(c *Core) {
	isOpen := false // somebody has not answered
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

// ask asks a member what it has, once it has stored that the bucket is closed.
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
		panic(err) // it has nothing that cannot be encoded
	}
	c.sendTopology(node)
	op := wire.Op{Kind: wire.KindMembers, Epoch: epoch, OnlyPlan: true, Change: change}
	c.send(node, ClassRequest, &peerMessage{kind: peerForward, id: id,
		millis: uint64(bucketAsk / time.Millisecond), body: op.AppendTo(nil)})
}

// answered takes in the answer of another member. Who has not stored the topology is asked again.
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

// judge goes on with an empty bucket, and leaves or opens another one as it was.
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

// fault says who has something of the bucket, or has not said that he has nothing; nil if nobody.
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

// open has the bucket opened: under its next policy unless something is against it.
func (b *bucketOp) open(c *Core, fault error) {
	name, base := b.change.Bucket, b.closed
	make := func(v register.Value) (register.Value, error) {
		t, err := replica.DecodeTopology(v)
		if err == nil && fault == nil && v.Turn != base.Turn {
			err = errMoved // it may have been open meanwhile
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

// holdingOp answers another node, or a client, what this one has of a bucket.
type holdingOp struct {
	id   uint64
	from origin
}

// wake does nothing: the store answers.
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

// held is told what the store has of a bucket.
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
			panic(err) // it has nothing that cannot be encoded
		}
		c.answer(op.from, append([]byte{byte(wire.StatusOK)}, text...))
	}
}

// NotLinearizable refuses a condition or a counter, and says where they can be kept.
func (c *Core) notLinearizable() error {
	rules := *c.replica.Rules()
	return fmt.Errorf("%w: %s", wire.ErrNotLinearizable, rules.WayOut())
}
