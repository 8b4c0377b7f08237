package topology

import (
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/register"
	"kvd/replication/ring"
)

// When a cluster is bootstrapped, all nodes derive the same first value of the topology register
// from the same member list (see package register). It remains to record the disk IDs of the
// voters, which is possible once all of them are up. A cluster whose members start without data
// then rises to the highest feature level that they all support. That level cannot be part of the
// first value, because the members may run different versions.

// bootstrapOp takes part in the bootstrap until the node knows that it is complete.
type bootstrapOp struct {
	manager *Manager
	id      uint64
	isVoter bool
	ballot  register.Ballot      // identifies this node's query
	open    map[ring.NodeID]bool // members that know of no completed bootstrap either
	votes   bool                 // this voter has stored the bootstrap value
	isNew   bool                 // no earlier process, and so no older version, has used this disk
	pause   time.Duration        // doubled each time
}

const (
	bootstrapPause    = 100 * time.Millisecond
	MaxBootstrapPause = 15 * time.Second
	// resumedPause limits the pause once the voters are recorded. It grew while one was down.
	resumedPause = time.Second
)

// startBootstrap starts a bootstrapOp, unless the bootstrap is complete.
func (tm *Manager) startBootstrap() {
	if tm.env.Known.Turn != 1 || tm.env.Place.Epoch != 1 {
		return
	}
	f := &bootstrapOp{manager: tm, id: tm.env.NewID(), open: make(map[ring.NodeID]bool),
		isNew: tm.env.Config.Empty && !tm.env.Off.InitialLevel, pause: bootstrapPause}
	f.isVoter = slices.ContainsFunc(tm.env.Known.Voters, func(v register.Voter) bool {
		return v.Node == tm.env.Self
	})
	tm.bootstrapID = f.id
	tm.env.Begin(f.id, f)
	tm.env.WakeAt(f.id, 0)
}

func (f *bootstrapOp) Wake(e *env.Env) {
	switch {
	case f.isComplete(e):
		e.End(f.id)
		return
	case e.Known.Turn > 1 && !f.manager.reports.AllSupport(0):
		// The level is unknown until every member has reported.
	case e.Ready:
		if f.ballot.Proposal == 0 {
			f.ballot = register.Ballot{Node: e.Self, Proposal: f.manager.proposalNumber()}
		}
		f.next(e)
		f.pause = min(2*f.pause, MaxBootstrapPause)
	}
	e.WakeAt(f.id, e.Now.Since+f.pause)
}

// isComplete reports whether the voters are recorded, and this node need not raise the level.
func (f *bootstrapOp) isComplete(e *env.Env) bool {
	hasLevel := f.manager.reports.AllSupport(0) && f.initialLevel(e) <= e.Level()
	return e.Known.Turn > 1 && (hasLevel || !f.isNewCluster(e))
}

// continueBootstrap ends the pause of the bootstrapOp if a new topology has recorded the voters or
// has completed the bootstrap.
func (tm *Manager) continueBootstrap(previousTurn uint64) {
	f, isRunning := tm.env.Ops[tm.bootstrapID].(*bootstrapOp)
	if isRunning && (previousTurn == 1 || f.isComplete(tm.env)) {
		f.pause = min(f.pause, resumedPause)
		tm.env.WakeAt(f.id, tm.env.Now.Since)
	}
}

// next performs the next step. Every voter reads the register itself: if only one knew the disk IDs
// and was lost, the others could not proceed. Non-voters poll until they receive a later topology.
func (f *bootstrapOp) next(e *env.Env) {
	switch {
	case !f.isVoter:
		for _, v := range e.Known.Voters {
			f.ask(e, v.Node)
		}
	case !f.isOpen(e):
		for _, m := range e.Place.Members {
			if m.ID != e.Self && !f.open[m.ID] {
				f.ask(e, m.ID)
			}
		}
	case !f.votes:
		known := e.Known
		e.Do(&replica.Work{Kind: replica.WorkBootstrap, For: env.ForBootstrap, ID: f.id,
			Durability: lsm.Sync, Ballot: &replica.Ballot{Voter: f.manager.voter(),
				Generation: e.Generation()}, Known: &known})
	case len(f.manager.proposing) == 0:
		f.manager.Propose(e.Now.Since+2*f.pause, f.withInitialLevel, f.proposed)
	}
}

// initialLevel returns the feature level at which the cluster should start, as far as the members
// have reported their support.
func (f *bootstrapOp) initialLevel(e *env.Env) uint64 {
	if !f.isNew || !f.manager.reports.AllSupport(0) {
		return 0
	}
	level := uint64(env.InitialLevel)
	for _, m := range e.Place.Members {
		level = min(level, e.RecordedLevel(m.ID))
	}
	return level
}

// isNewCluster reports whether this node is responsible for the level of a new cluster. Unless it
// has found the bootstrap open, it may instead have lost its disk in an existing cluster. The field
// votes cannot decide this, because another proposal can complete the bootstrap before it is set.
func (f *bootstrapOp) isNewCluster(e *env.Env) bool {
	return f.isNew && f.isVoter && f.isOpen(e) && e.Place.Epoch == 1
}

// withInitialLevel is the register.Change of the bootstrap. It keeps the epoch, which tells that
// the membership has never changed.
func (f *bootstrapOp) withInitialLevel(v register.Value) (register.Value, error) {
	t, err := replica.DecodeTopology(v)
	if err != nil {
		return v, err
	}
	if t.Epoch == 1 {
		t.Level = max(t.Level, f.initialLevel(f.manager.env))
		v.Data = t.AppendTo(nil)
	}
	return v, nil
}

func (f *bootstrapOp) proposed(_ register.Value, err error) {
	if err == nil {
		f.manager.announceLevel()
	}
}

// isOpen reports whether all other members have responded that they know of no completed bootstrap.
func (f *bootstrapOp) isOpen(e *env.Env) bool { return len(f.open) == len(e.Place.Members)-1 }

func (f *bootstrapOp) ask(e *env.Env, id ring.NodeID) {
	f.manager.sendRegister(id, f.id, &register.Message{Kind: register.Ask, Ballot: f.ballot,
		Voter: register.Voter{Node: id}})
}

func (f *bootstrapOp) responded(e *env.Env, m *register.Message) {
	if m.Kind == register.Open && m.Ballot == f.ballot && f.isVoter && !f.open[m.Voter.Node] {
		f.open[m.Voter.Node] = true
		if f.isOpen(e) {
			f.next(e)
		}
	}
}

// bootstrapValueStored continues once this voter has durably stored the bootstrap value.
func (tm *Manager) bootstrapValueStored(w *replica.Work) {
	if f, ok := tm.env.Ops[w.ID].(*bootstrapOp); ok && w.Result.Err == nil && w.Result.Durable {
		f.votes = true
		f.next(tm.env)
	}
}

// BootstrapValue returns the bootstrap value of the register for topology t.
func BootstrapValue(t *ring.Topology) register.Value {
	voters := ring.WantedVoters(t, nil, func(ring.NodeID) bool { return true },
		func(ring.NodeID) bool { return false })
	return register.Founding(voters, t.AppendTo(nil))
}
