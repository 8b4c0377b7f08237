package replication

import (
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// coordinatorOp forwards a membership request to the rebalance coordinator, which knows what moves
// are waiting for, and whose own proposals would conflict with those of other nodes. It probes the
// coordinator first. A change sent to a node that has just died would end in doubt, and would hide
// the real error if too few voters are left.
type coordinatorOp struct {
	id          uint64
	coordinator ring.NodeID
	from        origin
	op          wire.Op
	change      ring.Change
	raw         []byte
	deadline    time.Duration
}

func (c *Core) probeCoordinator(o *coordinatorOp) {
	o.id = c.newID()
	c.begin(o.id, o)
	c.wakeAt(o.id, min(o.deadline, c.now.Since+silentAfter))
	ask := c.position(recoveryQuery)
	ask.fence = 0
	c.sendRecovery(o.coordinator, o.id, &ask)
}

// passOn forwards the request once the coordinator has responded to the probe.
func (o *coordinatorOp) passOn(c *Core) {
	c.end(o.id)
	var doubt error
	if o.op.Changes() {
		doubt = wire.ErrInDoubt
	}
	c.forwardTo(o.coordinator, o.from, o.raw, o.deadline, doubt)
}

// wake serves the request locally if the coordinator has not responded.
func (o *coordinatorOp) wake(c *Core) {
	c.end(o.id)
	c.serveMembers(o.from, o.op, o.change, o.deadline)
}
