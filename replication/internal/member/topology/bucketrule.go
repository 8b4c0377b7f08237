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
// Deleted keys are no obstacle, because a further round purges them from the closed bucket. Their
// tombstones have nothing left to hide: no member stores a value, not even with a hint or because
// it has missed a delete. A value can only be in a message. The topology that orders the purge
// therefore fences off all earlier messages, whichever policy the bucket gets in the end. The
// bucket reopens with another fence, which stops the tombstones that were in transit.
//
// The rebalance coordinator runs this operation. If it stops midway, its successor continues.
type bucketOp struct {
	manager  *Manager
	id       uint64
	change   ring.Change    // has only Bucket if another coordinator began it
	closed   *ring.Topology // topology that closes the bucket; nil before that
	isFenced bool           // deleted keys may have been purged
	done     func(before, after *ring.Topology, err error)

	// The current round.
	isThorough bool                                // deleted keys can be purged, and so are skipped
	purges     bool                                // the members purge them
	deadline   time.Duration                       // for the members' responses
	queriedAt  map[ring.NodeID]time.Duration       // when each member was last queried
	counts     map[ring.NodeID]replica.BucketCount // sums of the steps that each has reported
	responses  map[ring.NodeID]wire.Holding        // of the members that have finished
	queries    map[uint64]ring.Partition           // where the step of each query begins, by its ID
}

const (
	bucketPoll         = 20 * time.Millisecond // between checks of the responses
	bucketQueryTimeout = time.Second           // before a query is repeated
	bucketTime         = 5 * time.Second       // for all members to respond
)

// changeBucket makes a change after which a bucket is, or no longer is, linearizable.
func (tm *Manager) changeBucket(change ring.Change, deadline time.Duration,
	done func(before, after *ring.Topology, err error)) {
	progress := &tm.rebalancer.ruleChange
	*progress = wire.RuleChange{Bucket: change.Bucket, IsRunning: true}
	b := &bucketOp{manager: tm, id: tm.env.NewID(), change: change,
		deadline: min(tm.env.InnerDeadline(deadline), tm.env.Now.Since+bucketTime)}
	b.done = func(before, after *ring.Topology, err error) {
		*progress = wire.RuleChange{Bucket: change.Bucket}
		if refusal, isRefused := errors.AsType[*ring.ChangeError](err); isRefused {
			progress.Refusal = refusal.Reason
		}
		done(before, after, err)
	}
	b.begin(tm.env)
}

// openBucket completes the change of a bucket that an earlier operation has left closed.
func (tm *Manager) openBucket(name string) {
	b := &bucketOp{manager: tm, id: tm.env.NewID(), change: ring.Change{Bucket: name},
		closed: tm.env.Topology, deadline: tm.env.Now.Since + bucketTime,
		isFenced: ring.HasNewFeatures(tm.env.Level()), // the earlier operation may have purged
		done:     func(*ring.Topology, *ring.Topology, error) {}}
	b.begin(tm.env)
}

// begin queries all members. Rebalancing pauses meanwhile, because each of its steps would change
// the topology.
func (b *bucketOp) begin(e *env.Env) {
	b.queriedAt = make(map[ring.NodeID]time.Duration)
	b.counts = make(map[ring.NodeID]replica.BucketCount)
	b.responses = make(map[ring.NodeID]wire.Holding)
	b.queries = make(map[uint64]ring.Partition)
	// While rebalancing is paused, an operator may be taking checkpoints of one member after
	// another, and relies on the grace period of tombstones.
	b.isThorough = ring.HasNewFeatures(e.Level()) && !e.Topology.Paused
	b.manager.rebalancer.isChangingBucket = true
	e.Begin(b.id, b)
	b.Wake(e)
}

// Wake queries the members that have not responded. It ends the round when all have, or as soon as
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

// query asks a member for the next step through its data in the bucket. A member responds only
// after it has stored the topology that closes the bucket.
func (b *bucketOp) query(e *env.Env, node ring.NodeID) {
	epoch := uint64(0)
	if b.closed != nil {
		epoch = b.closed.Epoch
	}
	if node == e.Self && e.Stored < epoch {
		return
	}

	q := bucketQuery{Change: ring.Change{Do: ring.Holding, Bucket: b.change.Bucket},
		IsThorough: b.isThorough, From: b.counts[node].Next, Purges: b.purges}
	q.PurgeExpired = b.change.PurgeExpired
	id := e.NewID()
	b.queriedAt[node] = e.Now.Since
	b.queries[id] = q.From
	e.Begin(id, b)
	if node == e.Self {
		e.Do(replica.CountKeys(q.step(e, epoch), func(c replica.BucketCount) {
			if e.Ops[id] == b { // else the round has ended
				b.counted(e, e.Self, id, c)
			}
		}))
		return
	}

	change, err := json.Marshal(q)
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
func (b *bucketOp) Forwarded(e *env.Env, from ring.NodeID, m *env.Message) {
	var c replica.BucketCount
	body, err := wire.DecodeResponse(m.Body)
	if err == nil {
		err = json.Unmarshal(body, &c)
	}
	if _, isBehind := errors.AsType[*wire.EpochError](err); isBehind {
		delete(b.queriedAt, from)
		return
	}
	if err != nil {
		c.Fault = err.Error()
	}
	b.counted(e, from, m.ID, c)
}

// counted records the result of a step. A member's walk ends early if it has found an obstacle.
func (b *bucketOp) counted(e *env.Env, node ring.NodeID, query uint64, c replica.BucketCount) {
	before := b.counts[node]
	if _, hasEnded := b.responses[node]; hasEnded || b.queries[query] != before.Next {
		return // the query was repeated, and has had a response
	}

	if b.closed == nil { // later rounds find the same keys again
		b.manager.rebalancer.ruleChange.Deleted += c.Deletions
	}
	c.Deletions += before.Deletions
	if c.Next == 0 || b.isObstacle(c.Holding) {
		b.responses[node] = c.Holding
		return
	}
	b.counts[node] = c
	b.deadline = max(b.deadline, e.Now.Since+bucketTime)
	b.query(e, node)
}

// isObstacle reports whether what a member holds prevents the change.
func (b *bucketOp) isObstacle(h wire.Holding) bool {
	if b.isThorough {
		h.Deletions = 0
	}
	return h != wire.Holding{}
}

func (b *bucketOp) hasDeletions() bool {
	for _, h := range b.responses {
		if h.Deletions > 0 {
			return true
		}
	}
	return false
}

// evaluate proceeds to the next round if the bucket has no values. Otherwise the bucket keeps its
// old policy.
func (b *bucketOp) evaluate(e *env.Env) {
	for id := range b.queries {
		e.End(id)
	}
	e.End(b.id)

	b.manager.rebalancer.isChangingBucket = false
	// The users may have changed during the queries, so the caller is authorized again.
	fault := cmp.Or(b.manager.users.authorize(b.change.Caller, e.Topology), b.fault(e))
	switch {
	case b.closed != nil && fault == nil && b.hasDeletions():
		b.purge(e)

	case b.closed != nil:
		// The last round, on the closed bucket, has ended.
		b.open(e, fault)

	case fault != nil:
		b.done(nil, nil, fault)

	default:
		// The first round has found no values. Close the bucket, and query the members again.
		b.manager.proposeChange(b.change, e.Now.Since+proposalTimeout,
			func(before, after *ring.Topology, err error) {
				if err != nil {
					b.done(before, after, err)
					return
				}
				b.beginClosed(e, after, false)
			})
	}
}

// beginClosed begins a round on the bucket that the topology t closes.
func (b *bucketOp) beginClosed(e *env.Env, t *ring.Topology, purges bool) {
	b.closed = t
	b.purges = purges
	b.deadline = e.Now.Since + bucketTime
	b.begin(e)
}

// purge proposes the fence, and then has the members purge the deleted keys.
func (b *bucketOp) purge(e *env.Env) {
	// A member purges only in the epoch of the fence. If there has been no other, a further round
	// would fare no better.
	if b.purges && e.Topology.Version == b.closed.Version {
		b.open(e, &ring.ChangeError{Reason: "deleted keys of the bucket have not been purged; " +
			"try again"})
		return
	}

	b.isFenced = true
	fence := func(v register.Value) (register.Value, error) {
		t, err := replica.DecodeTopology(v)
		if err == nil && v.Version != b.closed.Version {
			err = errConcurrentChange // the bucket may have been open in between
		}
		if err == nil {
			v.Data = t.Fenced().AppendTo(nil)
		}
		return v, err
	}

	b.manager.Propose(e.Now.Since+proposalTimeout, fence, func(v register.Value, err error) {
		after, decodeErr := replica.DecodeTopology(v)
		if err == nil && decodeErr == nil {
			b.beginClosed(e, after, true)
		} else {
			b.conclude(e, v, err, nil)
		}
	})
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
		case hasResponded && b.isObstacle(h):
			if b.isThorough {
				h.Deletions = 0
			}
			reasons = append(reasons, fmt.Sprintf("%s %v", m.ID, h))
		}
	}

	if len(reasons) == 0 {
		return nil
	}
	if e.Topology.Paused && b.hasDeletions() && ring.HasNewFeatures(e.Level()) {
		reasons = append(reasons, "to have deleted keys purged at once, run: kvd node resume")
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
		if err != nil {
			return v, err
		}

		next := t.Reopened(name, fault == nil)
		if b.isFenced && next != t {
			next.FenceAll()
		}
		v.Data = next.AppendTo(nil)
		return v, nil
	}

	b.manager.Propose(e.Now.Since+proposalTimeout, reopen, func(v register.Value, err error) {
		b.conclude(e, v, err, fault)
	})
}

// conclude handles the result of the last proposal. fault is why the bucket was to keep its policy.
func (b *bucketOp) conclude(e *env.Env, v register.Value, err, fault error) {
	after, decodeErr := replica.DecodeTopology(v)
	switch {
	case decodeErr != nil:
		err = decodeErr

	case err == errConcurrentChange && after.Rules().Rule(b.change.Bucket).Changes():
		// In a later topology, the bucket is still changing its policy, and so is closed. It must
		// be found empty again.
		b.beginClosed(e, after, false)
		return

	case err == nil || err == errConcurrentChange:
		// This node or another one has reopened the bucket. Its policy decides the result.
		err = fault
		if after.Rules().Rule(b.change.Bucket).Policy.String() == b.change.Rule {
			err = nil
		} else if fault == nil {
			err = &ring.ChangeError{Reason: "the bucket was changed concurrently by another " +
				"request"}
		}
	}
	b.done(b.closed, after, err)
}
