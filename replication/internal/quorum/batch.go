package quorum

import "kvd/replication/wire"

// Each node applies a multi-key batch atomically, so a crash keeps all of its writes or none.
// Repair copies single objects. That suffices, because every object eventually reaches all replicas
// as long as one node has it. The exception is that a write is visible before it is durable: repair
// could copy one object of a batch from a node that then loses power, and with it the other
// objects. No object of a batch therefore leaves a node before the batch is durable there.

// checkBatch returns an error if op is a batch that cannot be applied atomically.
func (qm *Mode) checkBatch(op *wire.Op) error {
	if op.Kind != wire.KindBatch {
		return nil
	}
	spansModes := !qm.isOwn(op.Key)
	for _, w := range op.Others {
		spansModes = spansModes || !qm.isOwn(w.Key)
	}
	if spansModes {
		return &wire.BatchError{Reason: "linearizable buckets do not support batches; write one " +
			"key at a time"}
	}
	return nil
}
