package replication

import (
	"fmt"
	"slices"
	"time"

	"kvd/replication/register"
	"kvd/replication/ring"
)

// recoverOp performs a forced recovery, which starts a new topology generation; see
// recovery_generation.go. It first queries the position of all members, which has no side effects,
// and then asks them to raise the recovery fence. When all members that are not declared dead have
// done so, it applies the first topology of the new generation and sends it to the others until
// they have stored it. If this node crashes before it applies that topology, nothing has changed.
// If it crashes later, the others learn the topology from any node that has it.
type recoverOp struct {
	id        uint64
	change    ring.Change
	onlyPlan  bool
	deadline  time.Duration
	until     time.Duration // end of the wait for responses in this phase
	fence     uint64        // the new generation; 0 in the query phase
	positions map[ring.NodeID]*recoveryMessage
	result    recovery
	hasBegun  bool // the new generation has been applied
	done      func(c *Core, r recovery, err error)
}

// recovery is the result of a recoverOp. before equals after if no recovery was needed.
type recovery struct {
	before, after *ring.Topology
	voters        []register.Voter
}

const recoverPoll = 50 * time.Millisecond // between repeated queries

// recover performs a ring.Recover change or, with onlyPlan, computes its result. done is called by
// the deadline.
func (c *Core) recover(change ring.Change, onlyPlan bool, deadline time.Duration,
	done func(c *Core, r recovery, err error)) {
	o := &recoverOp{id: c.newID(), change: change, onlyPlan: onlyPlan, deadline: deadline,
		until: c.now.Since + (deadline-c.now.Since)/3, done: done,
		positions: make(map[ring.NodeID]*recoveryMessage)}
	c.begin(o.id, o)
	o.wake(c)
}

func (o *recoverOp) wake(c *Core) {
	o.ask(c)
	o.next(c)
	if c.ops[o.id] == o {
		c.wakeAt(o.id, c.now.Since+recoverPoll)
	}
}

// ask queries the members that have not completed the current phase.
func (o *recoverOp) ask(c *Core) {
	for _, m := range c.place.Members {
		switch {
		case m.State == ring.Lost || o.isReady(c, m.ID):
		case m.ID != c.self:
			ask := c.position(recoveryQuery)
			if ask.fence = o.fence; o.isDead(m.ID) {
				ask.fence = 0 // only check whether it is alive
			}
			c.sendRecovery(m.ID, o.id, &ask)
		case !o.hasBegun && o.fence != 0 && c.fence <= o.fence:
			c.raiseFence(o.fence, c.self, o.id)
		default:
			self := c.position(recoveryPosition)
			o.positions[c.self] = &self
		}
	}
}

// positionReceived passes a node's position to the operation that queried it.
func (c *Core) positionReceived(from ring.NodeID, id uint64, m *recoveryMessage) {
	switch o := c.ops[id].(type) {
	case *recoverOp:
		o.positions[from] = m
		o.next(c)
	case *coordinatorOp:
		o.passOn(c)
	}
}

// isReady reports whether a member has completed the current phase.
func (o *recoverOp) isReady(c *Core, id ring.NodeID) bool {
	m := o.positions[id]
	switch {
	case m == nil || m.generation != c.generation():
		return false
	case o.hasBegun:
		return m.flags&recoveryStored != 0
	}
	return m.version <= c.known.Turn && (o.fence == 0 || m.fence == o.fence)
}

func (o *recoverOp) isDead(id ring.NodeID) bool { return slices.Contains(o.change.Lost, id) }

// next ends the current phase when all expected members have completed it, or when it times out.
func (o *recoverOp) next(c *Core) {
	var late []ring.NodeID
	isOpen := false
	for _, m := range c.place.Members {
		if m.State == ring.Lost || o.isReady(c, m.ID) {
			continue
		}
		if !o.isDead(m.ID) {
			late = append(late, m.ID)
		}
		isOpen = isOpen || !o.isDead(m.ID) || o.fence == 0 && c.reachable(m.ID)
	}
	switch {
	case isOpen && c.now.Since < o.until:
	case !o.hasBegun:
		o.decide(c, late)
	case len(late) > 0:
		o.end(c, fmt.Errorf("the cluster is recovered, but these nodes have not applied the "+
			"recovery yet: %s; repeat the command to check again", joinIDs(late)))
	default:
		o.end(c, nil)
	}
}

// decide checks whether the recovery may proceed, and starts its next phase or ends it.
func (o *recoverOp) decide(c *Core, late []ring.NodeID) {
	o.result = recovery{c.topology, c.topology, c.known.Voters}
	err := o.refusal(c, late)
	if err != nil || o.isNeedless(c) {
		o.end(c, err)
		return
	}
	line := max(c.generation(), o.fence)
	if o.fence == 0 {
		for _, m := range o.positions { // exceed the fence of any abandoned recovery
			line = max(line, m.fence)
		}
		line += 1 + c.cfg.Rand.Uint64N(1<<40)
	}
	after, err := c.topology.Recover(ring.Recovery{Line: line, Dead: o.change.Lost,
		Disk:       func(id ring.NodeID) uint64 { return o.positions[id].disk },
		AcceptLoss: o.change.AcceptLoss, Basis: o.change.Basis})
	if err == nil {
		o.result.after = after
		o.result.voters, err = o.chooseVoters(after)
	}
	switch {
	case err != nil || o.onlyPlan:
		o.end(c, err)
	case o.fence == 0:
		o.fence, o.positions = line, make(map[ring.NodeID]*recoveryMessage)
		o.until = c.now.Since + (o.deadline-c.now.Since)/2
		o.ask(c)
	default:
		o.begin(c)
	}
}

// begin applies the first topology of the new generation and sends it to the other members.
func (o *recoverOp) begin(c *Core) {
	v, err := register.Recovery(o.result.after.Turn, o.result.voters, o.result.after.AppendTo(nil))
	if err == nil {
		err = c.applyTopology(v)
	}
	if err == nil && c.generation() != o.fence { // another recovery has fenced this node since
		err = refusef("another recovery is in progress; try again in a minute")
	}
	if err != nil {
		o.end(c, err)
		return
	}
	o.hasBegun, o.until, o.positions = true, o.deadline, make(map[ring.NodeID]*recoveryMessage)
	for _, m := range c.place.Members {
		if m.ID != c.self && m.State != ring.Lost {
			c.sendTopologyAcross(m.ID)
		}
	}
}

func (o *recoverOp) end(c *Core, err error) {
	if o.fence != 0 && !o.hasBegun {
		for _, m := range c.place.Members {
			if m.ID != c.self {
				c.sendRecovery(m.ID, 0, &recoveryMessage{step: recoveryLift, fence: o.fence})
			}
		}
		if c.fence == o.fence {
			c.liftFence()
		}
	}
	c.end(o.id)
	o.done(c, o.result, err)
}

// isNeedless reports whether enough voters have responded to change the topology normally. During
// the bootstrap that takes all members.
func (o *recoverOp) isNeedless(c *Core) bool {
	there := o.responders(c)
	return c.known.CanChange(there) && (c.known.Turn > 1 || len(there) == len(c.place.Members))
}

// responders returns the members that have responded, with their disk IDs.
func (o *recoverOp) responders(c *Core) (there []register.Voter) {
	for _, m := range c.place.Members {
		if a := o.positions[m.ID]; a != nil {
			there = append(there, register.Voter{Node: m.ID, Disk: a.disk})
		}
	}
	return there
}

// refusal returns the reason why the recovery must not proceed, or nil.
func (o *recoverOp) refusal(c *Core, late []ring.NodeID) error {
	var silent, behind, living []ring.NodeID
	for _, id := range late {
		switch m := o.positions[id]; {
		case m == nil:
			silent = append(silent, id)
		case m.generation < c.generation():
			behind = append(behind, id)
		}
	}
	for _, id := range o.change.Lost {
		if o.positions[id] != nil {
			living = append(living, id)
		}
	}
	members := pick(o.change.Lost, func(id ring.NodeID) bool { return !c.isLost(id) })
	there, all := len(o.responders(c)), len(c.place.Members)
	switch {
	case len(living) > 0:
		return refusef("a node that responds cannot be declared dead; stop %s first",
			joinIDs(living))
	case o.isNeedless(c) && len(members) > 0:
		return refusef("a majority of the voters is available, so no recovery is needed; to "+
			"declare a node dead, run: kvd node remove %s --dead", members[0])
	case o.isNeedless(c) && len(late) > 0:
		return refusef("a majority of the voters is available, so no recovery is needed; "+
			"however, these nodes do not respond or have not applied the last recovery yet: %s",
			joinIDs(late))
	case o.isNeedless(c):
		return nil
	case len(silent) > 0:
		return refusef("no response from %s; start these nodes, or list those that will not "+
			"return in --dead", joinIDs(silent))
	case len(behind) > 0:
		return refusef("an earlier recovery excluded %s; stop these nodes and list them in --dead",
			joinIDs(behind))
	case len(late) > 0:
		return refusef("another recovery that involves %s is in progress; try again in a minute",
			joinIDs(late))
	case c.known.Turn == 1 && 2*there <= all:
		return refusef("the cluster never finished bootstrapping, and only %d of its %d nodes "+
			"are available; more than half are required, because the others could otherwise form "+
			"a second cluster", there, all)
	}
	return o.checkDisks(c)
}

// checkDisks rejects a mix of restored copies and current disks. It also rejects copies from
// different epochs, because a partition that moved between those epochs may be on none of them.
func (o *recoverOp) checkDisks(c *Core) error {
	var copies []ring.NodeID
	epochs := map[uint64]bool{}
	isAnySame := false
	for _, m := range c.place.Members {
		switch a := o.positions[m.ID]; {
		case a == nil:
		case c.isReplaced(m.ID, a.disk, a.flags&recoveryFresh != 0):
			copies = append(copies, m.ID)
			epochs[a.epoch] = true
		default:
			isAnySame = isAnySame || a.disk == m.Disk
		}
	}
	switch {
	case len(copies) > 0 && isAnySame:
		return refusef("some nodes run on their current disks, but others run on copied or "+
			"replaced disks; stop %s and list them in --dead", joinIDs(copies))
	case len(epochs) > 1 && !o.change.AcceptLoss:
		return refusef("the disks are copies from different epochs, and partitions moved between " +
			"those epochs; restore copies from a single epoch, or accept the loss")
	}
	return nil
}

// chooseVoters returns the voters of the new generation.
func (o *recoverOp) chooseVoters(t *ring.Topology) (voters []register.Voter, err error) {
	var can []ring.NodeID
	for _, m := range t.Members {
		if m.State == ring.Full && o.positions[m.ID] != nil {
			can = append(can, m.ID)
		}
	}
	names := o.change.Voters
	if len(names) == 0 {
		names = ring.WantedVoters(t, can, func(ring.NodeID) bool { return true },
			func(ring.NodeID) bool { return false })
	}
	for _, id := range names {
		if !slices.Contains(can, id) {
			return nil, refusef("%s cannot be a voter; the eligible nodes are: %s",
				id, joinIDs(can))
		}
		voters = append(voters, register.Voter{Node: id, Disk: o.positions[id].disk})
	}
	_, err = register.Recovery(t.Turn, voters, nil)
	return voters, err
}

func refusef(format string, args ...any) error {
	return &ring.ChangeError{Reason: fmt.Sprintf(format, args...)}
}

// startRecovery serves a client's ring.Recover request. The response names the resulting voters,
// and includes a plan if a recovery is needed.
func (c *Core) startRecovery(from origin, change ring.Change, onlyPlan bool,
	deadline time.Duration) {
	c.recover(change, onlyPlan, c.innerDeadline(deadline), func(c *Core, r recovery, err error) {
		if err != nil {
			c.refuse(from, err)
			return
		}
		m := c.clusterMembers()
		if r.before != r.after {
			m = c.planned(r.before, r.after)
		}
		for i := range m.Members {
			m.Members[i].Voter = slices.ContainsFunc(r.voters, func(v register.Voter) bool {
				return v.Node == m.Members[i].ID
			})
		}
		c.answerMembers(from, m)
	})
}
