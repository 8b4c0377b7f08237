package linear

import (
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// CheckKeys returns an error if a request names a key that a client may not use in this mode. The
// key of a commit record is reserved in any request.
//
// The dispatcher (package core) has chosen this mode by the bucket of op.Key, so a request for one
// key needs no further check. The other keys of a transaction may be in other buckets, each of
// which must be linearizable too.
func CheckKeys(e *env.Env, op *wire.Op) error {
	if op.Txn == nil {
		if cas.IsCommitKey(op.Key) {
			return replica.ErrReservedKey
		}
		return nil
	}

	for key := range op.Txn.Keys() {
		switch policy := e.Config.Policy(key); {
		case cas.IsCommitKey(key):
			return replica.ErrReservedKey
		case policy == version.Closed: // the bucket's policy is being changed
			return replica.ErrBucketClosed
		case policy != version.Linearizable:
			return e.NotLinearizable()
		}
	}
	return nil
}

// setExpiries computes the expiry times of the writes of a transaction. The leader's clock
// determines them, so a transaction with one fails while this node's clock cannot be trusted.
func setExpiries(e *env.Env, t *cas.Txn) error {
	if !t.Ends() {
		return nil
	}
	now := e.Clocks.ExpiryTime()
	if t.Step != nil {
		now = t.Step.Now
	}
	if err := t.SetExpiries(now); err != nil {
		return err
	}
	return e.Clocks.Fault()
}

// usesCommitRecord reports whether the outcome of a request is noted on the chain of the commit
// record, and never on that of a key.
func (r *casOp) usesCommitRecord() bool {
	t := r.op.Txn
	return t != nil &&
		(r.attempt.UsesCommitRecord || r.coordinator != nil || t.Step != nil || cas.SpansKeys(t))
}

// txnResult returns the result of a transaction that the local leader has evaluated.
func (r *casOp) txnResult(q *cas.Request) *wire.TxnResult {
	if r.coordinator != nil {
		return r.coordinator.try.Result(&q.Txn.Result)
	}
	return &q.Txn.Result
}

// appendTxnResponse encodes the outcome of a transaction that the local leader has completed. The
// result and a failed check both name this node as the leader.
func (r *casOp) appendTxnResponse(e *env.Env, dst []byte, q *cas.Request) []byte {
	err := q.Err
	if failed, ok := err.(*wire.CheckError); ok {
		if r.coordinator != nil {
			failed = r.coordinator.try.CheckError(failed)
		}
		failed.Node = e.Self.Number()
		err = failed
	}
	if err == nil && isLostCommit(e, r.part, q.Txn) {
		err = wire.ErrLossNotAccepted
	}
	if err != nil {
		return wire.AppendOpWriteError(dst, err)
	}
	result := r.txnResult(q)
	result.Node = e.Self.Number()
	return wire.AppendTxnResult(dst, result)
}
