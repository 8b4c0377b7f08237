package quorum

import (
	"slices"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Each node applies a multi-key batch atomically, so a crash keeps all of its writes or none.
// Repair copies single objects. That suffices, because every object eventually reaches all replicas
// as long as one node has it. The exception is that a write is visible before it is durable: repair
// could copy one object of a batch from a node that then loses power, and with it the other
// objects. No object of a batch therefore leaves a node before the batch is durable there.

// otherWrite is the write of one further key of a batch. The first key is in putOp.op.
type otherWrite struct {
	wire.Write
	object []byte // like putOp.object
}

// checkBatch returns an error if op is a batch that a replica may be unable to decode, because it
// runs an older release.
//
// That can happen only to an independent batch, which groups writes for efficiency and promises no
// atomicity. An atomic batch first raises the cluster's feature level to ring.Batches, which
// ensures that all members can decode it.
func (qm *Mode) checkBatch(op *wire.Op) error {
	if op.Kind != wire.KindBatch {
		return nil
	}
	if op.Independent && !qm.peersReadBatches(ring.PartitionOf(op.Key)) {
		return &wire.BatchError{Reason: "a node may run an older version that does not support " +
			"batches; write one key at a time"}
	}
	return nil
}

// addOthers adds the further keys of a batch to its local write w. The expiry time of the batch
// applies to all values, but not to deletes.
func (p *putOp) addOthers(e *env.Env, w *replica.Work) {
	w.Others = slices.Grow(w.Others, len(p.others))
	for i := range p.others {
		o := &p.others[i]
		x := e.NewWork()
		x.Key = o.Key
		x.Value = o.Value
		x.Tombstone = o.Tombstone
		if !o.Tombstone {
			x.Expires = w.Expires
		}
		w.Others = append(w.Others, x)
	}
	if w.Tombstone {
		w.Expires = 0
	}
}

// peersReadBatches reports whether all reachable nodes that a write may be sent to can decode a
// batch. An independent batch needs no more than that, and so does not raise the feature level. A
// node that is down receives the objects one by one later, and nothing stored depends on the level.
func (qm *Mode) peersReadBatches(part ring.Partition) bool {
	e := qm.env
	if e.Level() >= ring.Batches {
		return true
	}
	for _, nodes := range [][]ring.NodeID{e.Place.Writers(part), e.Place.Fallbacks(part)} {
		for _, id := range nodes {
			if e.Reachable(id) && !readsBatches(e, id) {
				return false
			}
		}
	}
	return true
}

// readsBatches reports whether a node is known to decode batches. A peer that has reconnected may
// run another release, so this is unknown until it has gossiped.
func readsBatches(e *env.Env, id ring.NodeID) bool {
	if id == e.Self || e.Level() >= ring.Batches {
		return true
	}
	l := e.Link(id)
	return !l.Older && !l.ReleaseStale && l.Level >= ring.Batches
}

// isReadableBy reports whether a node's release can decode the messages of the write. checkBatch
// has checked that once, but peers may reconnect or become replicas while the write is in progress.
// sendTo withholds a message that its target cannot decode, as if it had been lost.
func (p *putOp) isReadableBy(id ring.NodeID) bool {
	return !p.op.Independent || readsBatches(p.mode.env, id)
}

// canReach reports whether a node may become a target. If an owner may not, it gets a hint.
func (p *putOp) canReach(id ring.NodeID) bool {
	return p.mode.env.Reachable(id) && p.isReadableBy(id)
}
