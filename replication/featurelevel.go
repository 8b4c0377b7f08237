package replication

import (
	"fmt"
	"strings"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// levelOp delays a write until the cluster's feature level supports it and, if the value expires,
// until this node knows the clocks of the other members.
//
// The first write that needs a feature raises the level. From then on, releases without the feature
// cannot be members. Until then, no node is sent data that uses it.
type levelOp struct {
	id       uint64
	from     origin
	op       wire.Op
	raw      []byte
	deadline time.Duration
	began    time.Duration
	until    time.Duration
}

// levelOf returns the feature level that a write needs.
func levelOf(op *wire.Op) uint64 {
	switch {
	case op.Kind == wire.KindBatch:
		return ring.Batches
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

// mayBegin reports whether the feature level and the clocks allow a write to begin now. If not, it
// has rejected the write or will serve it again later.
func (c *Core) mayBegin(from origin, op wire.Op, raw []byte, deadline time.Duration) bool {
	need := levelOf(&op)
	if need == 0 {
		return true
	}
	if _, err := op.EndsAt(c.expiryTime()); err != nil {
		c.refuse(from, err)
		return false
	}
	if c.topology == nil {
		if op.Ends() {
			c.refuse(from, &wire.ExpiryError{Reason: "expiry is not supported in a cluster with " +
				"a fixed member list"})
		} else {
			c.refuse(from, &wire.BatchError{Reason: "batches are not supported in a cluster with " +
				"a fixed member list"})
		}
		return false
	}
	e := &levelOp{id: c.newID(), from: from, op: op, raw: raw, deadline: deadline,
		began: c.now.Since, until: c.now.Since + min(levelWait,
			c.innerDeadline(deadline)-c.now.Since)}
	if c.level() >= need && e.knowsClocks(c) {
		return true
	}
	c.begin(e.id, e)
	e.wake(c)
	return false
}

func (e *levelOp) knowsClocks(c *Core) bool {
	v, _ := c.judgeClock()
	return v != clockUnknown || !e.op.Ends()
}

func (e *levelOp) wake(c *Core) {
	need, r := levelOf(&e.op), &c.leveling
	isRaised, isOver := c.level() >= need, c.now.Since >= e.until
	switch {
	case isRaised && e.knowsClocks(c):
		c.end(e.id)
		c.serve(e.from, e.raw, e.deadline) // the bucket may have another rule by now
		return
	// Failures are retried until then, because newly connected members lack each other's reports.
	case isOver && !isRaised && r.failed != nil && r.level == need && r.at >= e.began:
		what := "expiry is not available yet"
		if need == ring.Batches {
			what = "batches are not available yet"
		}
		c.end(e.id)
		c.refuse(e.from, fmt.Errorf("%s: %w", what, r.failed))
		return
	case isOver:
		c.end(e.id)
		if isRaised {
			c.refuse(e.from, c.clockFault())
			return
		}
		c.Counts.Unavailable++
		c.refuse(e.from, &wire.UnavailableError{Need: 1})
		return
	case !isRaised && !r.inProgress:
		c.raise(need, e.until)
	}
	c.wakeAt(e.id, c.now.Since+levelPoll)
}

// raise proposes a higher feature level.
func (c *Core) raise(level uint64, deadline time.Duration) {
	c.leveling.inProgress = true
	change := ring.Change{Do: ring.Raise, Level: level}
	c.changeMembers(change, deadline, func(c *Core, _, _ *ring.Topology, err error) {
		c.leveling = leveling{level: level, failed: err, at: c.now.Since}
	})
}

// canRaise returns an error if a member may run a release that does not support level.
func (c *Core) canRaise(level uint64) error {
	var old []string
	for _, m := range c.place.Members {
		if m.ID == c.self || m.State == ring.Lost {
			continue
		}
		// A standby node has joined, and every released version that can join reads these levels.
		if level <= ring.Linearizable && m.State == ring.Full && !c.place.IsMoving() &&
			!c.place.HoldsData(m.ID) && !c.reachable(m.ID) {
			continue
		}
		// Before the first membership change, it may have been downgraded to a release that sends
		// no reports.
		isBack := c.place.Epoch == 1 && !c.followsChanges(m.ID)
		if r := c.reports.of[m.ID]; r == nil || r.level() < level || !c.reachable(m.ID) || isBack {
			old = append(old, string(m.ID))
		}
	}
	if len(old) == 0 {
		return nil
	}
	return &ring.ChangeError{Reason: fmt.Sprintf("every member must support the feature, but "+
		"these are down or run an older version: %s", strings.Join(old, ", "))}
}
