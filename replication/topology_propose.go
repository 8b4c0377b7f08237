package replication

import (
	"slices"
	"time"

	"kvd/replication/register"
)

// proposeOp is a pending proposal to change the topology register.
type proposeOp struct {
	id       uint64
	deadline time.Duration
	change   register.Change
	done     func(c *Core, v register.Value, err error)
	proposal *register.Proposal // nil while queued
}

// propose proposes a change of the register. done is called by the deadline with the latest value
// known to be chosen; errors are those of register.Proposal.Result.
//
// A node runs its proposals one at a time. Concurrent proposals would preempt each other, and one
// of the callers would have to retry.
func (c *Core) propose(deadline time.Duration, change register.Change,
	done func(c *Core, v register.Value, err error)) {
	p := &proposeOp{id: c.newID(), deadline: deadline, change: change, done: done}
	c.begin(p.id, p)
	c.proposing = append(c.proposing, p)
	p.wake(c)
}

// proposePoll is the interval between checks whether this node may propose yet.
const proposePoll = 100 * time.Millisecond

// wake begins the next round.
func (p *proposeOp) wake(c *Core) {
	next := p.deadline
	switch {
	case c.now.Since >= p.deadline:
		p.finish(c)
		return
	case c.proposing[0] != p: // its predecessor wakes it
	// If the node is not ready, its proposal numbers may repeat those of an earlier incarnation.
	case !c.ready || c.known.Turn == 0 || c.fence != 0:
		next = c.now.Since + proposePoll
	default:
		if p.proposal == nil {
			p.proposal = register.NewProposal("", c.self, c.proposalNumber(), c.known, p.change)
		}
		p.send(c, p.proposal.Next())
		next = c.now.Since + p.proposal.Pause(c.cfg.Rand.Float64())
	}
	c.wakeAt(p.id, min(next, p.deadline))
}

func (p *proposeOp) send(c *Core, all []register.Message) {
	for i := range all {
		switch to := all[i].Voter.Node; {
		case to == c.self:
			c.vote(to, p.id, all[i])
		case c.links[to] != nil:
			c.sendRegister(to, p.id, &all[i])
		}
	}
}

// answered handles a voter's response.
func (p *proposeOp) answered(c *Core, m *register.Message) {
	if p.proposal == nil {
		return
	}
	p.send(c, p.proposal.Answer(m))
	if p.proposal.IsDone() {
		p.finish(c)
	}
}

// finish ends the proposal, whatever its outcome, and starts the next one.
func (p *proposeOp) finish(c *Core) {
	v, err := c.known, register.ErrNoMajority
	if p.proposal != nil {
		v, err = p.proposal.Result()
		c.learn(v)
	}
	c.end(p.id)
	isFirst := c.proposing[0] == p
	c.proposing = slices.DeleteFunc(c.proposing, func(o *proposeOp) bool { return o == p })
	if isFirst && len(c.proposing) > 0 {
		c.proposing[0].wake(c)
	}
	p.done(c, v, err)
}
