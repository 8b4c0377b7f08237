package cas

import "kvd/replication/wire"

// An acceptor with a full disk still has a reserve of free space. It stores promises and deletions,
// and refuses values. Some values must nevertheless be stored: a record that is proposed again
// before it is read, the writes of a committed transaction, and a conditional write that replaces a
// value with one that is no larger. If such a proposal finds no quorum, the leader repeats it with
// Message.UsesReserve. A full acceptor therefore spends its reserve on a value only if the others
// cannot do without it.

// addsData reports whether replacing old with value needs more space. An unconditional write always
// counts, so that a full disk stops a load of overwrites too.
func addsData(old *Record, value []byte, isConditional bool) bool {
	return !isConditional || !old.Exists() || len(value) > len(old.Value)
}

// isConditional reports whether the request depends on the current state of its keys.
func (r *Request) isConditional() bool {
	if r.Txn != nil {
		return len(r.Txn.Checks) > 0
	}
	return r.Write.If != wire.Always
}

// txnAddsData is addsData for a transaction whose keys are locked.
func (c *committer) txnAddsData(r *Request) bool {
	for i := range r.Txn.Writes {
		old, next := c.locks[string(r.Txn.Writes[i].Key)].latest(), r.Txn.Record(i)
		if !next.Deleted && addsData(old, next.Value, r.isConditional()) {
			return true
		}
	}
	return false
}

// refuseIfFull sets r.Err if the request adds data and no quorum has room for it, and reports
// whether it has done so. Proposing the request would leave its outcome unknown, and would fail the
// deletions that share the proposal.
func (l *Leader) refuseIfFull(r *Request) bool {
	if !r.addsData || l.SpaceFault == nil {
		return false
	}
	r.Err = l.SpaceFault()
	return r.Err != nil
}

// anyAddsData reports whether one of the evaluated requests adds data.
func anyAddsData(requests []*Request) bool {
	for _, r := range requests {
		if r.addsData && r.Err == nil {
			return true
		}
	}
	return false
}

// retryWithReserve repeats a proposal that some acceptors have failed to store, if it may use their
// reserve and has not asked for it yet. It reports whether it has done so.
func (k *activeKey) retryWithReserve(l *Leader) bool {
	if k.state != accepting || len(k.failed) == 0 || !k.mayUseReserve || k.usesReserve {
		return false
	}

	if len(k.responded)+len(k.failed) < len(l.Owners()) {
		k.resent = true // the first copy may still be accepted
	}

	l.lastID++ // so that no failure of the first copy is counted
	k.id = l.lastID
	k.failed = nil
	k.usesReserve = true
	k.sendRequest(l)
	return true
}
