package topology

import (
	"fmt"
	"strings"
	"time"

	"kvd/replication/cas"
	"kvd/replication/internal/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// levelOp delays a write until the cluster's feature level supports it and, if the value expires,
// until this node knows the clocks of the other members.
//
// The first write that needs a feature raises the level. From then on, releases without the feature
// cannot be members. Until then, no node is sent data that uses it.
type levelOp struct {
	manager  *Manager
	id       uint64
	from     env.Origin
	op       wire.Op
	raw      []byte
	deadline time.Duration
	began    time.Duration
	until    time.Duration
}

// levelOf returns the feature level that a write needs.
func levelOf(op *wire.Op) uint64 {
	switch {
	case op.Kind == wire.KindBatch && !op.Independent: // see quorum.Mode.peersReadBatches
		return ring.Batches
	case op.Txn != nil && op.Changes() && cas.SpansKeys(op.Txn):
		return ring.Transactions
	case op.Ends():
		return ring.Expiry
	}
	return 0
}

// leveling is the attempt to raise the feature level, which all levelOps share.
type leveling struct {
	inProgress bool
	level      uint64        // of the last attempt
	failed     error         // its error
	at         time.Duration // when it ended
}

const (
	levelWait = 2 * time.Second       // maximum wait for the level and the clocks
	levelPoll = 10 * time.Millisecond // between checks
)

// awaitLevel rejects a write that the Gate has not let begin, or serves it again later.
func (tm *Manager) awaitLevel(from env.Origin, op wire.Op, raw []byte, deadline time.Duration) {
	if tm.env.Topology == nil {
		if levelOf(&op) == ring.Transactions {
			tm.env.Reject(from, fmt.Errorf("%w: a cluster with a fixed member list does not "+
				"support them", wire.ErrTxnUnsupported))
		} else if op.Ends() {
			tm.env.Reject(from, &wire.ExpiryError{Reason: "expiry is not supported in a " +
				"cluster with a fixed member list"})
		} else {
			tm.env.Reject(from, &wire.BatchError{Reason: "batches are not supported in a " +
				"cluster with a fixed member list"})
		}
		return
	}
	o := &levelOp{manager: tm, id: tm.env.NewID(), from: from, op: op, raw: raw, deadline: deadline,
		began: tm.env.Now.Since, until: tm.env.Now.Since + min(levelWait,
			tm.env.InnerDeadline(deadline)-tm.env.Now.Since)}
	tm.env.Begin(o.id, o)
	o.Wake(tm.env)
}

func knowsClocks(e *env.Env, op *wire.Op) bool {
	if !op.Ends() {
		return true
	}
	v, _ := e.Clocks.Assess()
	return v != env.ClockUnknown
}

func (o *levelOp) Wake(e *env.Env) {
	need, r := levelOf(&o.op), &o.manager.leveling
	isRaised, isOver := e.Level() >= need, e.Now.Since >= o.until
	switch {
	case isRaised && knowsClocks(e, &o.op):
		e.End(o.id)
		o.manager.hooks.Serve(o.from, o.raw, o.deadline) // the bucket may have another rule by now
		return
	// Failures are retried until then, because newly connected members lack each other's reports.
	case isOver && !isRaised && r.failed != nil && r.level == need && r.at >= o.began:
		e.End(o.id)
		e.Reject(o.from, levelError(need, r.failed))
		return
	case isOver:
		e.End(o.id)
		if isRaised {
			e.Reject(o.from, e.Clocks.Fault())
			return
		}
		e.Counts.Unavailable++
		e.Reject(o.from, &wire.UnavailableError{Need: 1})
		return
	case !isRaised && !r.inProgress:
		o.manager.raise(need, o.until)
	}
	e.WakeAt(o.id, e.Now.Since+levelPoll)
}

// levelError rejects a write because the feature level could not be raised.
func levelError(level uint64, cause error) error {
	switch level {
	case ring.Transactions:
		return fmt.Errorf("%w: %v", wire.ErrTxnUnsupported, cause)
	case ring.Batches:
		return fmt.Errorf("batches are not available yet: %w", cause)
	}
	return fmt.Errorf("expiry is not available yet: %w", cause)
}

// raise proposes a higher feature level.
func (tm *Manager) raise(level uint64, deadline time.Duration) {
	tm.leveling.inProgress = true
	change := ring.Change{Do: ring.Raise, Level: level}
	tm.ChangeMembers(change, deadline, func(_, _ *ring.Topology, err error) {
		tm.leveling = leveling{level: level, failed: err, at: tm.env.Now.Since}
	})
}

// canRaise returns an error if a member may run a release that does not support level.
func (tm *Manager) canRaise(level uint64) error {
	var old []string
	for _, m := range tm.env.Place.Members {
		if m.ID == tm.env.Self || m.State == ring.Lost {
			continue
		}
		// A standby node has joined, and every released version that can join reads these levels.
		if level <= ring.Linearizable && m.State == ring.Full && !tm.env.Place.IsMoving() &&
			!tm.env.Place.HoldsData(m.ID) && !tm.env.Reachable(m.ID) {
			continue
		}
		// Before the first membership change, it may have been downgraded to a release that sends
		// no reports.
		isBack := tm.env.Place.Epoch == 1 && !tm.followsChanges(m.ID)
		if r := tm.reports.of[m.ID]; r == nil || r.level() < level || !tm.env.Reachable(m.ID) ||
			isBack {
			old = append(old, string(m.ID))
		}
	}
	if len(old) == 0 {
		return nil
	}
	return &ring.ChangeError{Reason: fmt.Sprintf("every member must support the feature, but "+
		"these are down or run an older version: %s", strings.Join(old, ", "))}
}
