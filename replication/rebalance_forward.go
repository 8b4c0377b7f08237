package replication

import (
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// coordinatorOp has the steward serve a request about the members: it knows what moves wait for,
// and two who change something are in each other's way. It is asked first whether it is there. A
// change that goes to one that has just died is in doubt, and nobody learns that too few voters are
// left.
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

// passOn is for a steward that has answered.
func (o *coordinatorOp) passOn(c *Core) {
	c.end(o.id)
	var doubt error
	if o.op.Changes() {
		doubt = wire.ErrInDoubt
	}
	c.forwardTo(o.coordinator, o.from, o.raw, o.deadline, doubt)
}

// wake is for one that has not: any node can do it.
func (o *coordinatorOp) wake(c *Core) {
	c.end(o.id)
	c.serveMembers(o.from, o.op, o.change, o.deadline)
}
