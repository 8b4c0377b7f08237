package settled

import (
	"fmt"
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// snapshot is the evidence that the values of a vectorOp are those of one moment. The package
// comment explains the rules.
//
// A key whose leader provides the value need not be read twice if its stamp is the same before and
// afterwards. Any write that is chosen in between reaches a majority, and so changes the stamp.
type snapshot struct {
	instant        uint64 // finding.instant of the first settled key
	isScattered    bool   // not all keys have that instant
	hasRead        bool   // a leader has provided a value
	hasMoved       bool   // a key has lost its stamp in this round
	hasChanged     bool   // a read of this round has found a new revision
	changingGroups int    // the reads of the last phase that had a key without a stamp

	roundBegan time.Duration
	hold       hold
}

// ErrContended fails a snapshot whose keys keep changing.
var ErrContended = fmt.Errorf("%w: other clients keep changing the keys of this read; read fewer "+
	"keys at once", wire.ErrOverloaded)

func (s *snapshot) noteInstant(instant uint64) {
	s.isScattered = s.isScattered || instant == 0 || (s.instant != 0 && s.instant != instant)
	s.instant = instant
}

// compareStamp handles a key in a later collection than the first.
func (s *snapshot) compareStamp(v *Value, f *finding) {
	if f.stamp != v.stamp {
		v.status = changing
		s.hasMoved = true
	}
}

// isCompleteAfterCollection reports whether two collections enclose at most one atomic read.
func (op *vectorOp) isCompleteAfterCollection() bool {
	return op.round > 1 && !op.hasMoved && op.changingGroups <= 1
}

// isCompleteAfterReads reports whether the operation needs no further round.
func (op *vectorOp) isCompleteAfterReads() bool {
	isStamped := func(v Value) bool { return v.status == stamped }
	switch {
	case !op.IsSnapshot || len(op.Keys) == 1:
		return true
	case op.round == 1 && !op.hasRead:
		return !op.isScattered
	case op.round > 1 && !op.hasChanged:
		return true
	}
	return op.changingGroups == 1 && !slices.ContainsFunc(op.Values, isStamped)
}

// repeat begins another round.
func (op *vectorOp) repeat(e *env.Env) {
	if op.round > 1 {
		e.Counts.SnapshotRetries++
		if op.IsOptimistic {
			op.fail(e, ErrContended)
			return
		}
		if op.hold.id == 0 {
			op.hold = newHold(op.id^uint64(e.Self.Number())<<32, op.Keys)
		}
		op.hold.place(e, max(e.Now.Since-op.roundBegan, op.HoldTime))
	}
	op.beginRound(e)
}

// Transact serves a valid transaction that only reads, on any partitions.
func (r *Reader) Transact(from env.Origin, t *wire.Txn, deadline time.Duration) {
	r.updateTurns(t, deadline)
	v := &Vector{Keys: slices.Collect(t.Keys()), IsSnapshot: true, MaxBytes: cas.MaxFetchedBytes}
	(&vectorOp{Vector: v, reader: r, from: from, deadline: deadline, txn: t}).begin(r.env)
}

// txnResponse evaluates the transaction on the snapshot, which has the keys of its checks first.
func (op *vectorOp) txnResponse(e *env.Env) []byte {
	checks := op.txn.Checks
	result := wire.TxnResult{Node: leaderOf(e, ring.PartitionOf(op.Keys[0])), Now: op.Now}
	for _, v := range op.Values[len(checks):] {
		result.Reads = append(result.Reads, v.KeyState)
	}
	if _, err := cas.CheckReadSize(result.Reads, 0); err != nil {
		return wire.AppendOpError(nil, err)
	}

	for i := range checks {
		if !cas.Meets(&op.Values[i].KeyState, &checks[i]) {
			return wire.AppendOpWriteError(nil, &wire.CheckError{Index: i, TxnResult: result})
		}
	}
	return wire.AppendTxnResult(nil, &result)
}
