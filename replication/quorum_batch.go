package replication

import (
	"kvd/replication/version"
	"kvd/replication/wire"
)

// The writes of a batch are in one batch of the store at each node that takes them, so a crash
// leaves all of them or none. Repairs bring single objects. That is enough, for each object comes
// in the end as long as somebody has it, with one exception: what was applied is visible before it
// is durable, so a repair could take one of the writes out of a node that then loses power, and
// with it the others. Therefore no object of a batch leaves a node before the batch is durable
// there.

// refusesBatch says why the writes of a batch cannot be done together, nil if they can.
func (c *Core) refusesBatch(op *wire.Op) error {
	if op.Kind != wire.KindBatch {
		return nil
	}
	isApart := c.cfg.Policy(op.Key) == version.Linearizable
	for _, w := range op.Others {
		isApart = isApart || c.cfg.Policy(w.Key) == version.Linearizable
	}
	if isApart {
		return &wire.BatchError{Reason: "linearizable buckets do not support batches; write one " +
			"key at a time"}
	}
	return nil
}

// workDone takes in a Work: once if that is all, else when it is visible and when it is durable.
func (c *Core) workDone(w *Work) {
	isLast := w.Result.Durable || w.Result.Err != nil
	if isLast {
		c.replica.Finish(w)
	}
	if w.AwaitsSync() && !isLast {
		return
	}
	if w.AwaitsSync() && w.Kind == WorkUpdate { // it was not told of yet
		result := w.Result
		w.Result.Err, w.Result.Durable = nil, false
		c.passOn(w)
		w.Result = result
	}
	c.passOn(w)
}
