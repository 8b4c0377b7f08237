package linear

import (
	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/attempt"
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

// newTxn prepares a transaction for the local leader.
//
// A transaction on one key normally bypasses the commit record. Its attempt can demand that record
// (UsesCommitRecord), so that an inquiry finds the outcome there; see attempt.Attempt.
//
// Ends and EndsAt refer to the expiry of values: Ends reports whether a write has a TTL or an
// expiry time, and EndsAt computes that time. The leader's clock determines it, so such a
// transaction fails while this node's clock cannot be trusted.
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

// appendTxnResponse encodes the outcome of a transaction that the local leader has completed. The
// result and a failed check both name this node as the leader.
func appendTxnResponse(e *env.Env, dst []byte, q *cas.Request) []byte {
	if failed, ok := q.Err.(*wire.CheckError); ok {
		failed.Node = e.Self.Number()
	}
	if q.Err != nil {
		// The argument true encodes the error as that of a write: a timeout or an unrecognized
		// error is reported as an unknown outcome.
		return wire.AppendOpWriteError(dst, q.Err)
	}
	q.Txn.Result.Node = e.Self.Number()
	return wire.AppendTxnResult(dst, &q.Txn.Result)
}
