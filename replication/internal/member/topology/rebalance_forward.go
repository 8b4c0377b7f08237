package topology

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// coordinatorOp forwards a membership request to the rebalance coordinator, which knows what moves
// are waiting for, and whose own proposals would conflict with those of other nodes. It probes the
// coordinator first. A change sent to a node that has just died would end in doubt, and would hide
// the real error if too few voters are left.
type coordinatorOp struct {
	manager     *Manager
	id          uint64
	coordinator ring.NodeID
	from        env.Origin
	op          wire.Op
	change      ring.Change
	raw         []byte
	deadline    time.Duration
}

func (tm *Manager) probeCoordinator(o *coordinatorOp) {
	o.id = tm.env.NewID()
	tm.env.Begin(o.id, o)
	tm.env.WakeAt(o.id, min(o.deadline, tm.env.Now.Since+env.SilentAfter))

	// Any request with a response serves as a probe. This one is the query of a forced recovery,
	// which has no effect if it asks for no fence. Manager.positionReceived gets the response, and
	// calls forward.
	probe := tm.position(RecoveryQuery)
	probe.Fence = 0
	tm.sendRecovery(o.coordinator, o.id, &probe)
}

// forward forwards the request once the coordinator has responded to the probe.
func (o *coordinatorOp) forward(e *env.Env) {
	e.End(o.id)
	// The coordinator's response to the probe has brought this node's topology up to date, so a
	// caller who has lost the right is refused here, also for a request that only plans.
	if err := o.manager.users.authorize(o.change.Caller, e.Topology); err != nil {
		e.Reject(o.from, err)
		return
	}
	var doubt error
	if o.op.Changes() {
		doubt = wire.ErrInDoubt
	}
	e.ForwardTo(o.coordinator, o.from, o.raw, o.deadline, doubt)
}

// Wake serves the request locally if the coordinator has not responded.
func (o *coordinatorOp) Wake(e *env.Env) {
	e.End(o.id)
	o.manager.serveMembers(o.from, o.op, o.change, o.deadline)
}
