package topology

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/register"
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
	manager   *Manager
	id        uint64
	change    ring.Change                   // has only Bucket if another coordinator began it
	closed    *ring.Topology                // topology that closes the bucket; nil before that
	deadline  time.Duration                 // for the members' responses
	queriedAt map[ring.NodeID]time.Duration // when each member was last queried
	responses map[ring.NodeID]wire.Holding  // what each member has of the bucket
	queries   []uint64                      // IDs of the queries
	done      func(before, after *ring.Topology, err error)
}

const (
	bucketPoll         = 20 * time.Millisecond // between checks of the responses
	bucketQueryTimeout = time.Second           // before a query is repeated
	bucketTime         = 5 * time.Second       // for all members to respond
)

// changeBucket makes a change after which a bucket is, or no longer is, linearizable.
func (tm *Manager) changeBucket(change ring.Change, deadline time.Duration,
	done func(before, after *ring.Topology, err error)) {
	b := &bucketOp{manager: tm, id: tm.env.NewID(), change: change, done: done,
		deadline: min(tm.env.InnerDeadline(deadline), tm.env.Now.Since+bucketTime)}
	b.begin(tm.env)
}

// openBucket completes the change of a bucket that an earlier operation has left closed.
func (tm *Manager) openBucket(name string) {
	b := &bucketOp{manager: tm, id: tm.env.NewID(), change: ring.Change{Bucket: name},
		closed: tm.env.Topology, deadline: tm.env.Now.Since + bucketTime,
		done: func(*ring.Topology, *ring.Topology, error) {}}
	b.begin(tm.env)
}

// begin queries all members. Rebalancing pauses meanwhile, because each of its steps would change
// the topology.
func (b *bucketOp) begin(e *env.Env) {
	b.queriedAt = make(map[ring.NodeID]time.Duration)
	b.responses = make(map[ring.NodeID]wire.Holding)
	b.manager.rebalancer.isChangingBucket = true
	e.Begin(b.id, b)
	b.Wake(e)
}

// Wake queries the members that have not responded. It ends the phase when all have, or as soon as
// one is unreachable or late.
func (b *bucketOp) Wake(e *env.Env) {
	awaitsResponse := false
	for _, m := range e.Place.Members {
		if _, hasResponded := b.responses[m.ID]; hasResponded || m.State == ring.Lost {
			continue
		}
		awaitsResponse = true
		at, wasQueried := b.queriedAt[m.ID]
		switch {
		case !e.Reachable(m.ID) || e.Now.Since >= b.deadline:
			b.evaluate(e)
			return
		case !wasQueried || e.Now.Since >= at+bucketQueryTimeout:
			b.query(e, m.ID)
		}
	}

	if !awaitsResponse {
		b.evaluate(e)
		return
	}
	e.WakeAt(b.id, e.Now.Since+bucketPoll)
}

// query asks a member for its data in the bucket. A member responds only after it has stored the
// topology that closes the bucket.
func (b *bucketOp) query(e *env.Env, node ring.NodeID) {
	epoch := uint64(0)
	if b.closed != nil {
		epoch = b.closed.Epoch
	}
	if node == e.Self && e.Stored < epoch {
		return
	}

	id := e.NewID()
	b.queriedAt[node] = e.Now.Since
	b.queries = append(b.queries, id)
	e.Begin(id, b)
	if node == e.Self {
		e.Do(replica.CountKeys(b.change.Bucket, func(h wire.Holding) {
			if e.Ops[id] == b { // else the phase has ended
				b.responses[e.Self] = h
			}
		}))
		return
	}

	change, err := json.Marshal(ring.Change{Do: ring.Holding, Bucket: b.change.Bucket})
	if err != nil {
		panic(err) // all fields can be encoded
	}

	e.SendTopology(node)
	// The member serves this request in startHolding.
	op := wire.Op{Kind: wire.KindMembers, Epoch: epoch, OnlyPlan: true, Change: change}
	e.Send(node, env.ClassRequest, &env.Message{Kind: env.MsgForward, ID: id,
		Millis: uint64(bucketQueryTimeout / time.Millisecond), Body: op.AppendTo(nil)})
}

// Forwarded records a member's response. A member that has not yet stored the topology is queried
// again.
func (b *bucketOp) Forwarded(_ *env.Env, from ring.NodeID, m *env.Message) {
	var h wire.Holding
	body, err := wire.DecodeResponse(m.Body)
	if err == nil {
		err = json.Unmarshal(body, &h)
	}
	if _, isBehind := errors.AsType[*wire.EpochError](err); isBehind {
		delete(b.queriedAt, from)
		return
	}
	if err != nil {
		h.Fault = err.Error()
	}
	b.responses[from] = h
}

// evaluate proceeds to the next phase if the bucket is empty. Otherwise the bucket keeps its old
// policy.
func (b *bucketOp) evaluate(e *env.Env) {
	for _, id := range append(b.queries, b.id) {
		e.End(id)
	}

	b.queries = nil
	b.manager.rebalancer.isChangingBucket = false
	// The users may have changed during the queries, so the caller is authorized again.
	fault := cmp.Or(b.manager.users.authorize(b.change.Caller, e.Topology), b.fault(e))
	switch {
	case b.closed != nil:
		// The second round of queries, on the closed bucket, has ended.
		b.open(e, fault)

	case fault != nil:
		b.done(nil, nil, fault)

	default:
		// The first round has found the bucket empty. Close it, and query the members again.
		b.manager.proposeChange(b.change, e.Now.Since+proposalTimeout,
			func(before, after *ring.Topology, err error) {
				if err != nil {
					b.done(before, after, err)
					return
				}
				b.closed = after
				b.deadline = e.Now.Since + bucketTime
				b.begin(e)
			})
	}
}

// fault returns an error that names the members that have data in the bucket or have not responded,
// or nil if there are none.
func (b *bucketOp) fault(e *env.Env) error {
	var reasons []string
	for _, m := range e.Place.Members {
		h, hasResponded := b.responses[m.ID]
		switch {
		case m.State == ring.Lost: // the data of a dead member does not count
		case hasBrokenLink(e, m.ID):
			reasons = append(reasons, faultOf(e, m.ID))
		case !e.Reachable(m.ID):
			reasons = append(reasons, fmt.Sprintf("%s is down", m.ID))
		case !hasResponded && e.Now.Since >= b.deadline:
			reasons = append(reasons, fmt.Sprintf("%s does not respond", m.ID))
		case hasResponded && h != wire.Holding{}:
			reasons = append(reasons, fmt.Sprintf("%s %v", m.ID, h))
		}
	}

	if len(reasons) == 0 {
		return nil
	}
	return &ring.ChangeError{Reason: "a bucket can be changed to or from linearizable only while " +
		"it is empty and all nodes are up; " + strings.Join(reasons, "; ")}
}

// open reopens the bucket: with the new policy if fault is nil, and otherwise with the old one.
func (b *bucketOp) open(e *env.Env, fault error) {
	name := b.change.Bucket
	base := b.closed
	// v is the current topology. The bucket is known to be empty only in base, so the new policy
	// requires that version.
	reopen := func(v register.Value) (register.Value, error) {
		t, err := replica.DecodeTopology(v)
		if err == nil && fault == nil && v.Version != base.Version {
			err = errConcurrentChange // the bucket may have been open in between
		}
		if err == nil {
			v.Data = t.Reopened(name, fault == nil).AppendTo(nil)
		}
		return v, err
	}

	b.manager.Propose(e.Now.Since+proposalTimeout, reopen, func(v register.Value, err error) {
		after, decodeErr := replica.DecodeTopology(v)
		switch {
		case decodeErr != nil:
			err = decodeErr

		case err == errConcurrentChange && after.Rules().Rule(name).Changes():
			// In a later topology, the bucket is still changing its policy, and so is closed. It
			// must be found empty again.
			b.closed = after
			b.deadline = e.Now.Since + bucketTime
			b.begin(e)
			return

		case err == nil || err == errConcurrentChange:
			// This node or another one has reopened the bucket. Its policy decides the result.
			err = fault
			if after.Rules().Rule(name).Policy.String() == b.change.Rule {
				err = nil
			} else if fault == nil {
				err = &ring.ChangeError{Reason: "the bucket was changed concurrently by another " +
					"request"}
			}
		}
		b.done(base, after, err)
	})
}

// holdingOp reports this node's data in a bucket to another node or a client.
type holdingOp struct {
	id   uint64
	from env.Origin
}

// Wake implements env.Operation. A holdingOp ends when its Work completes.
func (*holdingOp) Wake(*env.Env) {}

// startHolding serves the query of a bucketOp: it counts what this node holds of the named bucket.
// It rejects the query until the node has stored op.Epoch, the epoch that closes the bucket,
// because the bucket could otherwise accept writes again after a restart.
func (tm *Manager) startHolding(from env.Origin, op *wire.Op, name string) {
	if op.Epoch > tm.env.Stored {
		tm.env.Reject(from, &wire.EpochError{Have: op.Epoch, Want: tm.env.Stored})
		return
	}
	h := &holdingOp{tm.env.NewID(), from}
	tm.env.Begin(h.id, h)
	tm.env.Do(replica.CountKeys(name, func(held wire.Holding) {
		if tm.env.Ops[h.id] == h {
			tm.env.End(h.id)
			tm.env.RespondJSON(h.from, held)
		}
	}))
}
