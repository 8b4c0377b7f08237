package replication

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/register"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// changeMembers proposes a change that an operator or a joining node has requested. done receives
// the topologies before and after it.
func (c *Core) changeMembers(change ring.Change, deadline time.Duration,
	done func(c *Core, before, after *ring.Topology, err error)) {
	err := c.mayChange(change)
	if err == nil && change.Do == ring.Bucket {
		var next *ring.Topology
		if next, err = c.topology.With(change); err == nil && len(next.Closed()) > 0 {
			c.changeBucket(change, deadline, done)
			return
		}
	}
	if err != nil {
		done(c, nil, nil, err)
		return
	}
	c.choose(change, deadline, done)
}

// choose proposes a change that has passed the checks of changeMembers.
func (c *Core) choose(change ring.Change, deadline time.Duration,
	done func(c *Core, before, after *ring.Topology, err error)) {
	var before *ring.Topology
	make := func(v register.Value) (register.Value, error) {
		t, err := replica.DecodeTopology(v)
		if err != nil {
			return v, err
		}
		next, err := t.With(change)
		if err != nil {
			return v, err
		}
		before, v.Data = t, next.AppendTo(nil)
		return v, nil
	}
	c.propose(deadline, make, func(c *Core, v register.Value, err error) {
		after, faulty := replica.DecodeTopology(v)
		if err == nil {
			err = faulty
		}
		done(c, before, after, err)
	})
}

// mayChange rejects a change while a member may run a release that does not support it.
func (c *Core) mayChange(change ring.Change) error {
	if c.topology == nil {
		return errFixed
	}
	if change.Do == ring.Raise {
		return c.canRaise(change.Level)
	}
	if change.Rule == version.Linearizable.String() && c.level() < ring.Linearizable {
		if err := c.canRaise(ring.Linearizable); err != nil {
			return &ring.ChangeError{Reason: "linearizable buckets: " + err.Error()}
		}
	}
	if change.Do == ring.Configure && c.level() < ring.ClusterSettings {
		if err := c.canRaise(ring.ClusterSettings); err != nil {
			return &ring.ChangeError{Reason: "cluster-wide settings: " + err.Error()}
		}
	}
	if c.place.Epoch > 1 {
		return nil
	}
	var silent []string
	for _, m := range c.place.Members {
		switch isDead := change.Dead && change.Node == m.ID; {
		case m.ID == c.self || c.followsChanges(m.ID):
		case change.Do == ring.Join && change.Node == m.ID: // it is rejoining after a disk loss
		case !isDead:
			silent = append(silent, string(m.ID))
		case c.known.Turn == 1: // the bootstrap needs all members
			return &ring.ChangeError{Reason: fmt.Sprintf("no node can be declared dead until all "+
				"initial members have connected to each other; start %s again under the same ID, "+
				"with an empty data directory if its disk is lost", m.ID)}
		}
	}
	if len(silent) == 0 {
		return nil
	}
	return &ring.ChangeError{Reason: fmt.Sprintf("the first membership change needs support from "+
		"every member, but these are down or run an older version: %s", strings.Join(silent, ", "))}
}

// followsChanges reports whether a member runs a release that supports membership changes. A
// disconnected member may return with an older release, so its previous release counts only while
// it is Down.
func (c *Core) followsChanges(id ring.NodeID) bool {
	l := c.link(id)
	isAway := !l.up && c.verdict(id) == Down
	return c.reports.of[id] != nil && !l.older && (!l.unheard || isAway)
}

// errFixed rejects changes of a cluster with a fixed placement.
var errFixed = &ring.ChangeError{Reason: "this cluster has a fixed member list"}

// startMembers serves a request to list the members, to change them, or to plan a change. It
// forwards the request to the rebalance coordinator if that is responsive.
func (c *Core) startMembers(from origin, op wire.Op, raw []byte, deadline time.Duration) {
	if c.topology == nil {
		c.refuse(from, errFixed)
		return
	}
	var change ring.Change
	if len(op.Change) > 0 {
		if err := json.Unmarshal(op.Change, &change); err != nil {
			c.refuse(from, &ring.ChangeError{Reason: "cannot decode the requested " +
				"change: " + err.Error()})
			return
		}
	}
	if change.Do == ring.Holding {
		c.startHolding(from, &op, change.Bucket)
		return
	}
	if change.Do == ring.Recover {
		c.startRecovery(from, change, op.OnlyPlan, deadline)
		return
	}
	if s := c.rebalanceCoordinator(); s != c.self && s != "" && from.node == "" &&
		c.isResponsive(s) {
		c.probeCoordinator(&coordinatorOp{coordinator: s, from: from, op: op, change: change,
			raw:      raw,
			deadline: deadline})
		return
	}
	c.serveMembers(from, op, change, deadline)
}

// serveMembers executes such a request on this node.
func (c *Core) serveMembers(from origin, op wire.Op, change ring.Change, deadline time.Duration) {
	if len(op.Change) == 0 {
		c.answerMembers(from, c.clusterMembers())
		return
	}
	if op.OnlyPlan {
		next, err := c.topology.With(change)
		if err == nil {
			err = c.mayChange(change)
		}
		if err != nil {
			c.refuse(from, err)
			return
		}
		c.answerMembers(from, c.planned(c.topology, next))
		return
	}
	c.changeMembers(change, c.innerDeadline(deadline),
		func(c *Core, before, after *ring.Topology, err error) {
			switch {
			case errors.Is(err, register.ErrInDoubt):
				c.answer(from, wire.AppendOpError(nil, wire.ErrInDoubt, true))
			case err != nil:
				c.refuse(from, err)
			default:
				m := c.planned(before, after)
				m.Topology = c.encoded
				c.answerMembers(from, m)
			}
		})
}

// innerDeadline returns a deadline early enough for the cause of a failure to reach the client by
// its own deadline. The client would otherwise be left in doubt.
func (c *Core) innerDeadline(deadline time.Duration) time.Duration {
	return deadline - (deadline-c.now.Since)/4
}

func (c *Core) answerMembers(from origin, m wire.ClusterMembers) {
	text, err := json.Marshal(m)
	if err != nil {
		panic(err) // all fields can be encoded
	}
	c.answer(from, append([]byte{byte(wire.StatusOK)}, text...))
}

var memberStates = [...]string{ring.Full: "full", ring.Joining: "joining",
	ring.Draining: "draining", ring.Lost: "lost", ring.Leaving: "leaving"}

func (c *Core) clusterMembers() wire.ClusterMembers {
	t, size := c.topology, c.partitionBytes()
	m := wire.ClusterMembers{Turn: c.known.Turn, Epoch: t.Epoch, Line: t.Line, Paused: t.Paused,
		Replicas: t.Replicas, Progress: t.Progress(func(ring.Partition) int64 { return size }),
		Waits: c.steering.waitFor, Buckets: t.Buckets, Settings: c.settings()}
	for _, x := range t.Members {
		parts := len(c.place.Owned(x.ID))
		m.Members = append(m.Members, wire.MemberState{ID: x.ID, Addr: x.Addr,
			ClientAddr: x.ClientAddr, Zone: x.Zone,
			Weight: max(x.Weight, 1), State: memberStates[x.State],
			Alive: c.verdict(x.ID).String(), Partitions: parts, Bytes: int64(parts) * size,
			Voter: slices.ContainsFunc(c.known.Voters, func(v register.Voter) bool {
				return v.Node == x.ID
			})})
	}
	return m
}

// planned returns the member list together with the plan that leads from before to after.
func (c *Core) planned(before, after *ring.Topology) wire.ClusterMembers {
	m := c.clusterMembers()
	size := c.partitionBytes()
	plan := ring.PlanOf(before, after, func(ring.Partition) int64 { return size })
	m.Plan = &plan
	return m
}
