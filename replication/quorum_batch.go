package replication

import (
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Each node applies a multi-key batch atomically, so a crash keeps all of its writes or none.
// Repair copies single objects. That suffices, because every object eventually reaches all replicas
// as long as one node has it. The exception is that a write is visible before it is durable: repair
// could copy one object of a batch from a node that then loses power, and with it the other
// objects. No object of a batch therefore leaves a node before the batch is durable there.

// refusesBatch returns an error if op is a batch that cannot be applied atomically.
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

// workDone handles a Work event. A Work that needs a sync has two: when it is visible and when it
// is durable. The first is withheld while the Work awaits the sync of a batch.
func (c *Core) workDone(w *Work) {
	isLast := w.Result.Durable || w.Result.Err != nil
	if isLast {
		c.replica.Finish(w)
	}
	if w.AwaitsSync() && !isLast {
		return
	}
	if w.AwaitsSync() && w.Kind == WorkUpdate { // deliver the withheld first event
		result := w.Result
		w.Result.Err, w.Result.Durable = nil, false
		c.passOn(w)
		w.Result = result
	}
	c.passOn(w)
}
