package cas

// reportedValue is the largest value that acceptors have reported for a key of one transaction.
type reportedValue struct {
	txn             *Request
	bytes, reserved int
}

// ReserveForTxn accounts for a value of size bytes in the response to a Learn. r is the
// [Leader.Learner] of its key. The leader keeps one value of each key, however many acceptors
// report it, and however often.
//
// reserve gets the bytes that are missing for that, and the size of all values that have been
// reported for r, also of those that it has refused. If it returns an error, r fails at once.
// Waiting for each key to lose its quorum would take long, because a node that is short of memory
// drops most large responses.
func (l *Leader) ReserveForTxn(r *Request, key []byte, size int,
	reserve func(missing, total int) (ok bool, err error)) bool {
	k := l.commits.locks[string(key)]
	if !r.spansKeys || k == nil {
		ok, _ := reserve(size, size)
		return ok
	}

	v := &k.reported
	if v.txn != r {
		*v = reportedValue{txn: r}
	}
	r.Txn.reportedBytes += max(size-v.bytes, 0)
	v.bytes = max(v.bytes, size)

	ok, err := reserve(max(size-v.reserved, 0), r.Txn.reportedBytes)
	if ok {
		v.reserved = max(v.reserved, size)
	}
	if err != nil {
		l.commits.failTxns(l, err, func(other *Request) bool { return other == r })
	}
	return ok
}
