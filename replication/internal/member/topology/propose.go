package topology

import (
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/register"
	"kvd/replication/ring"
)

// proposeOp is a pending proposal to change the topology register. register.Proposal implements
// Paxos without I/O or a clock. proposeOp sends its messages, and begins a new round if the
// responses do not arrive in time. voter.go is the other side.
type proposeOp struct {
	manager  *Manager
	id       uint64
	deadline time.Duration
	change   register.Change
	done     func(v register.Value, err error)
	proposal *register.Proposal // nil while queued

	sent     map[phase]time.Duration // when each phase began
	lastSent time.Duration
	pause    time.Duration // random backoff of the current round
}

// Propose proposes a change of the register. done is called by the deadline with the latest value
// known to be chosen; errors are those of register.Proposal.Result.
//
// A node runs its proposals one at a time. Concurrent proposals would preempt each other, and one
// of the callers would have to retry.
func (tm *Manager) Propose(deadline time.Duration, change register.Change,
	done func(v register.Value, err error)) {
	p := &proposeOp{manager: tm, id: tm.env.NewID(), deadline: deadline, change: change, done: done,
		sent: make(map[phase]time.Duration)}
	tm.env.Begin(p.id, p)
	tm.proposing = append(tm.proposing, p)
	p.Wake(tm.env)
}

// proposePoll is the interval between checks whether this node may propose yet.
const proposePoll = 100 * time.Millisecond

// retryAt returns when the current round is abandoned: after the backoff, plus twice the time that
// a majority of the voters last took. That time may have included a pause of a node, so the second
// part is limited to half of the time left, which leaves time for another round.
func (p *proposeOp) retryAt(e *env.Env) time.Duration {
	expected := p.manager.voteTimes.ofMajority(e.Known.Voters, e.Reachable)
	return p.lastSent + p.pause + min(2*expected, (p.deadline-p.lastSent)/2)
}

// Wake begins the next round, unless the responses of the current one are still expected.
func (p *proposeOp) Wake(e *env.Env) {
	next := p.deadline
	switch {
	case e.Now.Since >= p.deadline:
		p.finish(e)
		return
	case p.manager.proposing[0] != p:
		// It is queued, and its predecessor wakes it.
	case !e.Ready || p.manager.fence != 0:
		// This node may not propose while it takes part in a forced recovery (fence is set). Until
		// it is ready, its proposal numbers may repeat those of an earlier incarnation.
		next = e.Now.Since + proposePoll
	case p.proposal != nil && e.Now.Since < p.retryAt(e):
		next = p.retryAt(e)
	default:
		if p.proposal == nil {
			// The topology register has the empty key.
			p.proposal = register.NewProposal("", e.Self, p.manager.proposalNumber(), e.Known,
				p.change)
		}
		p.send(e, p.proposal.Next())
		p.pause = p.proposal.Pause(e.Config.Rand.Float64())
		next = e.Now.Since + p.pause
	}

	e.WakeAt(p.id, min(next, p.deadline))
}

func (p *proposeOp) send(e *env.Env, all []register.Message) {
	for i := range all {
		if _, hasBegun := p.sent[phaseOf(&all[i])]; !hasBegun {
			p.sent[phaseOf(&all[i])] = e.Now.Since
		}
		p.lastSent = e.Now.Since
		switch to := all[i].Voter.Node; {
		case to == e.Self:
			p.manager.vote(to, p.id, all[i])
		case e.Links[to] != nil:
			p.manager.sendRegister(to, p.id, &all[i])
		}
	}
}

// responded handles a voter's response.
func (p *proposeOp) responded(e *env.Env, m *register.Message) {
	if p.proposal == nil {
		return
	}
	// Measure the voter's response time, even in a round that has been abandoned. A refusal needs
	// no sync, so it would understate the time of a vote.
	if sent, ok := p.sent[phaseOf(m)]; ok && m.Kind != register.Refused {
		p.manager.voteTimes[m.Voter.Node] = e.Now.Since - sent
	}
	p.send(e, p.proposal.Receive(m))
	if p.proposal.IsDone() {
		p.finish(e)
	}
}

// announce sends the topology to the members that must act on its differences from before: all of
// them if a member was added, and otherwise the replicas of the partitions that have changed. A
// change of a partition shows in its epoch, Placement.EpochOf. With gossip alone, each step of a
// move could wait for a gossip interval.
func announce(e *env.Env, before *ring.Placement) {
	if e.Place.Epoch == before.Epoch {
		return
	}

	concerned := make(map[ring.NodeID]bool)
	for part := range ring.Partition(ring.Partitions) {
		if e.Place.EpochOf(part) == before.EpochOf(part) {
			continue
		}
		for _, nodes := range [][]ring.NodeID{before.Writers(part), e.Place.Writers(part)} {
			for _, id := range nodes {
				concerned[id] = true
			}
		}
	}

	hasGrown := len(e.Place.Members) > len(before.Members)
	for _, m := range e.Place.Members {
		mustAct := hasGrown || concerned[m.ID]
		if mustAct && m.ID != e.Self && e.Reachable(m.ID) {
			e.SendTopology(m.ID)
		}
	}
}

// finish ends the proposal, whatever its outcome, and starts the next one.
func (p *proposeOp) finish(e *env.Env) {
	v := e.Known
	err := ring.ErrNoMajority
	if p.proposal != nil {
		v, err = p.proposal.Result()
		before := e.Place
		p.manager.Learn(v)
		announce(e, before)
	}

	e.End(p.id)
	isFirst := p.manager.proposing[0] == p
	p.manager.proposing = slices.DeleteFunc(p.manager.proposing,
		func(o *proposeOp) bool { return o == p })
	if isFirst && len(p.manager.proposing) > 0 {
		p.manager.proposing[0].Wake(e)
	}
	p.done(v, err)
}
