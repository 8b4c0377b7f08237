package replication

import (
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// stewardOp has the steward serve a request about the members: it knows what moves wait for, and
// two who change something are in each other's way. It is asked first whether it is there. A change
// that goes to one that has just died is in doubt, and nobody learns that too few voters are left.
type stewardOp struct {
	id       uint64
	steward  ring.NodeID
	from     origin
	op       wire.Op
	change   ring.Change
	raw      []byte
	deadline time.Duration
}

func (c *Core) askSteward(o *stewardOp) {
	o.id = c.newID()
	c.begin(o.id, o)
	c.wakeAt(o.id, min(o.deadline, c.now.Since+silentAfter))
	ask := c.where(lineAsk)
	ask.pledge = 0
	c.sendLine(o.steward, o.id, &ask)
}

// passOn is for a steward that has answered.
func (o *stewardOp) passOn(c *Core) {
	c.end(o.id)
	var doubt error
	if o.op.Changes() {
		doubt = wire.ErrInDoubt
	}
	c.forwardTo(o.steward, o.from, o.raw, o.deadline, doubt)
}

// wake is for one that has not: any node can do it.
func (o *stewardOp) wake(c *Core) {
	c.end(o.id)
	c.serveMembers(o.from, o.op, o.change, o.deadline)
}
