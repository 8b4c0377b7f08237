package topology

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/register"
	"kvd/replication/ring"
)

// recoverOp performs a forced recovery, which starts a new topology generation; see
// recovery_generation.go. It has three phases:
//
//  1. It queries the position of all members: their generation, topology version and disk. That has
//     no side effects.
//  2. It asks them to raise the recovery fence, which stops their part in the old generation.
//  3. When all members that are not declared dead have done so, it applies the first topology of
//     the new generation, and sends it to the others until they have stored it.
//
// No field names the phase: fence is 0 in phase 1, and hasBegun is set in phase 3.
//
// If this node crashes before it applies that topology, nothing has changed. If it crashes later,
// the others learn the topology from any node that has it.
//
// The version of a topology is 1 until the bootstrap is complete.
// Env.Known is the latest topology that this node knows. The state ring.Lost marks a member that
// was declared dead earlier, whereas Change.Lost lists those that this recovery declares dead.
type recoverOp struct {
	manager   *Manager
	id        uint64
	change    ring.Change
	onlyPlan  bool
	deadline  time.Duration
	until     time.Duration                    // end of the wait for responses in this phase
	fence     uint64                           // the new generation; 0 in the query phase
	positions map[ring.NodeID]*RecoveryMessage // the responses in the current phase
	result    RecoveryResult
	hasBegun  bool // the new generation has been applied
	done      func(r RecoveryResult, err error)
}

// RecoveryResult is the result of a recoverOp. Before equals After if no recovery was needed.
type RecoveryResult struct {
	Before, After *ring.Topology
	Voters        []register.Voter
}

const recoverPoll = 50 * time.Millisecond // between repeated queries

// Recover performs a ring.Recover change or, with onlyPlan, computes its result. done is called by
// the deadline.
func (tm *Manager) Recover(change ring.Change, onlyPlan bool, deadline time.Duration,
	done func(r RecoveryResult, err error)) {
	o := &recoverOp{manager: tm, id: tm.env.NewID(), change: change, onlyPlan: onlyPlan,
		deadline: deadline, until: tm.env.Now.Since + (deadline-tm.env.Now.Since)/3, done: done,
		positions: make(map[ring.NodeID]*RecoveryMessage)}
	tm.env.Begin(o.id, o)
	o.Wake(tm.env)
}

func (o *recoverOp) Wake(e *env.Env) {
	o.query(e)
	o.next(e)
	if e.Ops[o.id] == o {
		e.WakeAt(o.id, e.Now.Since+recoverPoll)
	}
}

// query sends the request of the current phase to the members that have not completed it.
func (o *recoverOp) query(e *env.Env) {
	for _, m := range e.Place.Members {
		switch {
		case m.State == ring.Lost || o.isReady(e, m.ID): // it needs no request
		case m.ID != e.Self:
			request := o.manager.position(RecoveryQuery)
			request.Fence = o.fence
			if o.isDead(m.ID) {
				request.Fence = 0 // only check whether it is alive
			}
			o.manager.sendRecovery(m.ID, o.id, &request)
		case !o.hasBegun && o.fence != 0 && o.manager.fence <= o.fence:
			o.manager.raiseFence(o.fence, e.Self, o.id)
		default:
			self := o.manager.position(RecoveryPosition)
			o.positions[e.Self] = &self
		}
	}
}

// positionReceived passes a node's position to the operation that queried it.
func (tm *Manager) positionReceived(from ring.NodeID, id uint64, m *RecoveryMessage) {
	switch o := tm.env.Ops[id].(type) {
	case *recoverOp:
		o.positions[from] = m
		o.next(tm.env)
	case *coordinatorOp: // it probes the coordinator with the same query; see rebalance_forward.go
		o.forward(tm.env)
	}
}

// isReady reports whether a member has completed the current phase. Before the new generation
// begins, it must know no later topology than this node and, in phase 2, have raised the fence.
// Afterwards it must have stored the new topology.
func (o *recoverOp) isReady(e *env.Env, id ring.NodeID) bool {
	m := o.positions[id]
	switch {
	case m == nil || m.Generation != e.Generation():
		return false
	case o.hasBegun:
		return m.flags&recoveryStored != 0
	}
	return m.Version <= e.Known.Version && (o.fence == 0 || m.Fence == o.fence)
}

// isDead reports whether the operator has asked this recovery to declare a member dead.
func (o *recoverOp) isDead(id ring.NodeID) bool { return slices.Contains(o.change.Lost, id) }

// next ends the current phase when all expected members have completed it, or when it times out.
func (o *recoverOp) next(e *env.Env) {
	var late []ring.NodeID
	awaitsResponse := false
	for _, m := range e.Place.Members {
		if m.State == ring.Lost || o.isReady(e, m.ID) {
			continue
		}
		if !o.isDead(m.ID) {
			late = append(late, m.ID)
			awaitsResponse = true
		} else if o.fence == 0 && e.Reachable(m.ID) {
			awaitsResponse = true // if it responds, it must not be declared dead
		}
	}

	switch {
	case awaitsResponse && e.Now.Since < o.until:
		// The phase continues.
	case !o.hasBegun:
		o.decide(e, late)
	case len(late) > 0:
		o.end(e, fmt.Errorf("the cluster is recovered, but these nodes have not applied the "+
			"recovery yet: %s; repeat the command to check again", env.JoinIDs(late)))
	default:
		o.end(e, nil)
	}
}

// decide checks whether the recovery may proceed, and starts its next phase or ends it. late lists
// the members that have not completed the phase, other than those to be declared dead.
func (o *recoverOp) decide(e *env.Env, late []ring.NodeID) {
	o.result = RecoveryResult{e.Topology, e.Topology, e.Known.Voters}
	// The topology also holds the users. The remaining members have reported no later topology, so
	// the caller can be authorized against this one.
	err := cmp.Or(o.refusal(e, late), o.manager.users.authorize(o.change.Caller, e.Topology))
	if err != nil || o.isNeedless(e) {
		o.end(e, err)
		return
	}

	generation := max(e.Generation(), o.fence)
	if o.fence == 0 {
		for _, m := range o.positions { // exceed the fence of any abandoned recovery
			generation = max(generation, m.Fence)
		}
		// The random step makes it unlikely that two recoveries choose the same generation.
		generation += 1 + e.Config.Rand.Uint64N(1<<40)
	}

	// The new topology records the disk on which each member runs now.
	var catchingUp []ring.NodeID
	for id, m := range o.positions {
		if m.flags&recoveryFresh != 0 {
			catchingUp = append(catchingUp, id)
		}
	}
	after, err := e.Topology.Recover(ring.Recovery{Generation: generation, Dead: o.change.Lost,
		CatchingUp: catchingUp, VersionBound: promisedBound(e),
		Disk:       func(id ring.NodeID) uint64 { return o.positions[id].Disk },
		AcceptLoss: o.change.AcceptLoss, Basis: o.change.Basis})
	if err == nil {
		o.result.After = after
		o.result.Voters, err = o.chooseVoters(after)
	}

	switch {
	case err != nil || o.onlyPlan:
		o.end(e, err)
	case o.fence == 0:
		o.fence = generation
		o.positions = make(map[ring.NodeID]*RecoveryMessage)
		o.until = e.Now.Since + (o.deadline-e.Now.Since)/2
		o.query(e)
	default:
		o.begin(e)
	}
}

// begin applies the first topology of the new generation and sends it to the other members.
func (o *recoverOp) begin(e *env.Env) {
	v, err := register.Recovery(o.result.After.Version, o.result.Voters,
		o.result.After.AppendTo(nil))
	if err == nil {
		err = o.manager.ApplyTopology(v)
	}
	if err == nil && e.Generation() != o.fence { // another recovery has fenced this node since
		err = refusef("another recovery is in progress; try again in a minute")
	}
	if err != nil {
		o.end(e, err)
		return
	}

	o.hasBegun = true
	o.until = o.deadline
	o.positions = make(map[ring.NodeID]*RecoveryMessage)
	for _, m := range e.Place.Members {
		if m.ID != e.Self && m.State != ring.Lost {
			o.manager.sendTopologyAcross(m.ID)
		}
	}
}

// end reports the result. If the recovery is abandoned in phase 2, it lifts the fences.
func (o *recoverOp) end(e *env.Env, err error) {
	if o.fence != 0 && !o.hasBegun {
		for _, m := range e.Place.Members {
			if m.ID != e.Self {
				// The message has no response, so it needs no operation ID.
				o.manager.sendRecovery(m.ID, 0,
					&RecoveryMessage{Step: recoveryLift, Fence: o.fence})
			}
		}
		if o.manager.fence == o.fence {
			o.manager.liftFence()
		}
	}
	e.End(o.id)
	o.done(o.result, err)
}

// isNeedless reports whether enough voters have responded to change the topology normally. During
// the bootstrap that takes all members.
func (o *recoverOp) isNeedless(e *env.Env) bool {
	responders := o.responders(e)
	isBootstrapped := e.Known.Version > 1
	allHaveResponded := len(responders) == len(e.Place.Members)
	voting := slices.DeleteFunc(responders, func(v register.Voter) bool {
		return o.positions[v.Node].flags&recoveryReverted != 0
	})
	return e.Known.CanChange(voting) && (isBootstrapped || allHaveResponded)
}

// responders returns the members that have responded, with their disk IDs.
func (o *recoverOp) responders(e *env.Env) (voters []register.Voter) {
	for _, m := range e.Place.Members {
		if position := o.positions[m.ID]; position != nil {
			voters = append(voters, register.Voter{Node: m.ID, Disk: position.Disk})
		}
	}
	return voters
}

// refusal returns the reason why the recovery must not proceed, or nil.
func (o *recoverOp) refusal(e *env.Env, late []ring.NodeID) error {
	var silent, behind, living []ring.NodeID
	for _, id := range late {
		switch m := o.positions[id]; {
		case m == nil:
			silent = append(silent, id)
		case m.Generation < e.Generation():
			behind = append(behind, id)
		}
	}

	for _, id := range o.change.Lost {
		if o.positions[id] != nil {
			living = append(living, id)
		}
	}

	// members are the nodes to be declared dead that are not dead already.
	members := env.Pick(o.change.Lost, func(id ring.NodeID) bool { return !e.IsLost(id) })
	available := len(o.responders(e))
	all := len(e.Place.Members)
	mixed, remedy := e.MixedBackups(o.change.Lost)
	switch {
	case mixed != "": // such members reject each other, and so appear to be silent
		return refusef("%s; %s", mixed, remedy)
	case len(living) > 0:
		return refusef("a node that responds cannot be declared dead; stop %s first",
			env.JoinIDs(living))
	case o.isNeedless(e) && len(members) > 0:
		return refusef("a majority of the voters is available, so no recovery is needed; to "+
			"declare a node dead, run: kvd node remove %s --dead", members[0])
	case o.isNeedless(e) && len(late) > 0:
		return refusef("a majority of the voters is available, so no recovery is needed; "+
			"however, these nodes do not respond or have not applied the last recovery yet: %s",
			env.JoinIDs(late))
	case o.isNeedless(e):
		return nil
	case len(silent) > 0:
		return refusef("no response from %s; start these nodes, or list those that will not "+
			"return in --dead, and also those that wait to join with an empty disk",
			env.JoinIDs(silent))
	case len(behind) > 0:
		return refusef("an earlier recovery excluded %s; stop these nodes and list them in --dead",
			env.JoinIDs(behind))
	case len(late) > 0:
		return refusef("another recovery that involves %s is in progress; try again in a minute",
			env.JoinIDs(late))
	case e.Known.Version == 1 && 2*available <= all:
		return refusef("the cluster never finished bootstrapping, and only %d of its %d nodes "+
			"are available; more than half are required, because the others could otherwise form "+
			"a second cluster", available, all)
	}

	return o.checkDisks(e)
}

// checkDisks rejects a mix of restored copies and current disks. It also rejects copies from
// different epochs, because a partition that moved between those epochs may be on none of them.
func (o *recoverOp) checkDisks(e *env.Env) error {
	var copies []ring.NodeID
	epochs := map[uint64]bool{}
	isAnySame := false // some node runs on the disk that the topology records for it
	for _, m := range e.Place.Members {
		switch a := o.positions[m.ID]; {
		case a == nil:
			// It has not responded.
		case e.IsReplaced(m.ID, a.Disk, a.flags&recoveryFresh != 0):
			copies = append(copies, m.ID)
			epochs[a.Epoch] = true
		default:
			isAnySame = isAnySame || a.Disk == m.Disk
		}
	}

	switch {
	case len(copies) > 0 && isAnySame:
		return refusef("some nodes run on their current disks, but others run on copied or "+
			"replaced disks; stop %s and list them in --dead", env.JoinIDs(copies))
	case len(epochs) > 1 && !o.change.AcceptLoss:
		return refusef("the disks are copies from different epochs, and partitions moved between " +
			"those epochs; restore copies from a single epoch, or accept the loss") // wire value
	}
	return nil
}

// chooseVoters returns the voters of the new generation. A member is eligible if it has responded
// and is in the state ring.Full, that of an ordinary member that owns partitions.
func (o *recoverOp) chooseVoters(t *ring.Topology) (voters []register.Voter, err error) {
	var can []ring.NodeID // the eligible members
	for _, m := range t.Members {
		if m.State == ring.Full && o.positions[m.ID] != nil {
			can = append(can, m.ID)
		}
	}

	names := o.change.Voters
	if len(names) == 0 {
		// Every member counts as alive. A reverted one is the last choice, like one that is down,
		// because it will lose its vote with its disk.
		isReverted := func(id ring.NodeID) bool {
			return o.positions[id] != nil && o.positions[id].flags&recoveryReverted != 0
		}
		names = ring.WantedVoters(t, can, func(ring.NodeID) bool { return true }, isReverted)
	}

	for _, id := range names {
		if !slices.Contains(can, id) {
			return nil, refusef("%s cannot be a voter; the eligible nodes are: %s",
				id, env.JoinIDs(can))
		}
		voters = append(voters, register.Voter{Node: id, Disk: o.positions[id].Disk})
	}
	// This call only validates the list of voters.
	_, err = register.Recovery(t.Version, voters, nil)
	return voters, err
}

func refusef(format string, args ...any) error {
	return &ring.ChangeError{Reason: fmt.Sprintf(format, args...)}
}

// startRecovery serves a client's ring.Recover request. The response names the resulting voters,
// and includes a plan if a recovery is needed.
func (tm *Manager) startRecovery(from env.Origin, change ring.Change, onlyPlan bool,
	deadline time.Duration) {
	tm.Recover(change, onlyPlan, tm.env.InnerDeadline(deadline), func(r RecoveryResult, err error) {
		if err != nil {
			tm.env.Reject(from, err)
			return
		}

		m := tm.clusterMembers()
		if r.Before != r.After {
			m = tm.planned(r.Before, r.After)
		}

		for i := range m.Members {
			m.Members[i].Voter = slices.ContainsFunc(r.Voters, func(v register.Voter) bool {
				return v.Node == m.Members[i].ID
			})
		}
		tm.env.RespondJSON(from, m)
	})
}
