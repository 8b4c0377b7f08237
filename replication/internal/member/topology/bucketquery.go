package topology

import (
	"encoding/json"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// bucketQuery is the change in a request of a bucketOp. The fields that it adds to ring.Change need
// ring.HasNewFeatures, and count only in the request of a member. See replica.BucketStep.
type bucketQuery struct {
	ring.Change
	IsThorough bool           `json:"thorough,omitempty"`
	From       ring.Partition `json:"from,omitempty"`
	Purges     bool           `json:"purge,omitempty"`
}

// step returns the work for a query about the topology with the given epoch.
func (q *bucketQuery) step(e *env.Env, epoch uint64) replica.BucketStep {
	s := replica.BucketStep{Bucket: q.Bucket, From: q.From, IsThorough: q.IsThorough,
		Now: e.Clocks.ExpiryTime(), Passed: e.Clocks.Passed()}
	if q.Purges {
		s.PurgeIn = epoch
	}
	if q.PurgeExpired {
		s.Passed = s.Now
	}
	return s
}

// holdingOp reports this node's data in a bucket to another node or a client.
type holdingOp struct {
	id   uint64
	from env.Origin
}

// Wake implements env.Operation. A holdingOp ends when its Work completes.
func (*holdingOp) Wake(*env.Env) {}

// startHolding serves the query of a bucketOp: it counts what this node holds of the named bucket.
// It rejects the query until the node has stored op.Epoch, the epoch that closes the bucket,
// because the bucket could otherwise accept writes again after a restart.
func (tm *Manager) startHolding(from env.Origin, op *wire.Op) {
	var q bucketQuery
	if err := json.Unmarshal(op.Change, &q); err != nil {
		tm.env.Reject(from, &ring.ChangeError{Reason: "cannot decode the query: " + err.Error()})
		return
	}
	if isFromClient := from.Node == ""; isFromClient {
		q = bucketQuery{Change: q.Change}
	}
	if op.Epoch > tm.env.Stored {
		tm.env.Reject(from, &wire.EpochError{Have: op.Epoch, Want: tm.env.Stored})
		return
	}

	h := &holdingOp{tm.env.NewID(), from}
	tm.env.Begin(h.id, h)
	tm.env.Do(replica.CountKeys(q.step(tm.env, op.Epoch), func(c replica.BucketCount) {
		if tm.env.Ops[h.id] == h {
			tm.env.End(h.id)
			tm.env.RespondJSON(h.from, c)
		}
	}))
}
