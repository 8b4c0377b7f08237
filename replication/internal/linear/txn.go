package linear

import (
	"kvd/replication/cas"
	"kvd/replication/internal/linear/attempt"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// checkKeys returns an error if a client may not use all keys of a request in this mode.
func checkKeys(e *env.Env, op *wire.Op) error {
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
		case policy == version.Closed:
			return replica.ErrBucketClosed
		case policy != version.Linearizable:
			return e.NotLinearizable()
		}
	}
	return nil
}

// newTxn prepares a transaction for the local leader, whose clock determines the expiry times. If a
// write has one (Txn.Ends), newTxn fails while this node's clock cannot be trusted.
func newTxn(e *env.Env, t *wire.Txn, a *attempt.Attempt) (txn *cas.Txn, err error) {
	txn = &cas.Txn{Txn: t, UsesCommitRecord: a.UsesCommitRecord}
	if !t.Ends() {
		return txn, nil
	}
	txn.Expiries = make([]uint64, len(t.Writes))
	for i := range t.Writes {
		txn.Expiries[i], err = t.Writes[i].EndsAt(e.Clocks.ExpiryTime())
		if err != nil {
			return nil, err
		}
	}
	return txn, e.Clocks.Fault()
}

// appendTxnResponse encodes the outcome of a transaction that the local leader has completed.
func appendTxnResponse(e *env.Env, dst []byte, q *cas.Request) []byte {
	if failed, ok := q.Err.(*wire.CheckError); ok {
		failed.Node = e.Self.Number()
	}
	if q.Err != nil {
		return wire.AppendOpError(dst, q.Err, true)
	}
	q.Txn.Result.Node = e.Self.Number()
	return wire.AppendTxnResult(dst, &q.Txn.Result)
}
