package settled

import (
	"cmp"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file implements wire.Txn.Hold for a transaction without writes whose keys are in several
// partitions. Each leader keeps the holds on its own keys; see package hold.

// orderedTurns limits the partitions that are asked one after the other, each in a round trip.
// Reads that meet in a later one may wait for each other, until a hold ends.
const orderedTurns = 8

// turnMemory is how long a node expects releases after it has taken holds.
const turnMemory = time.Second

// Turns remembers whether the clients of a node may have holds in several partitions. Otherwise
// their snapshots need not pay for releasing any.
type Turns struct{ until atomic.Int64 }

// takesTurns reports whether the reads of this round take holds.
func (op *vectorOp) takesTurns() bool { return op.round == 1 && op.txn.WaitsForHold() }

// beginTurns begins the first round of a read with Hold, in which the leaders read all keys. Going
// in the order of the partitions, no two reads can wait for each other.
func (op *vectorOp) beginTurns(e *env.Env) {
	for i := range op.Values {
		op.Values[i].status = changing
	}
	op.groups = op.groupsOf(func(*Value) bool { return true })
	slices.SortStableFunc(op.groups, func(a, b []int32) int {
		return cmp.Compare(ring.PartitionOf(op.Keys[a[0]]), ring.PartitionOf(op.Keys[b[0]]))
	})
	op.read(e)
}

// width returns how many reads may be in flight.
func (op *vectorOp) width() int {
	if op.takesTurns() && op.sent <= orderedTurns {
		return 1
	}
	return op.window
}

// NoteTurn is called when a client has taken or renewed holds.
func (t *Turns) NoteTurn(e *env.Env, txn *wire.Txn) {
	until := e.Now.Since + turnMemory + time.Duration(txn.HoldMillis)*time.Millisecond
	t.until.Store(max(t.until.Load(), int64(until)))
}

// updateTurns passes the checks of a transaction to their leaders, which release or renew the holds
// on those keys. Nothing waits for that.
func (r *Reader) updateTurns(t *wire.Txn, deadline time.Duration) {
	e := r.env
	mayRelease := e.Now.Since < time.Duration(r.Turns.until.Load())
	if t.WaitsForHold() || !(t.Hold || mayRelease) {
		return
	}

	checks := slices.Clip(t.Checks)
	if t.Hold {
		r.Turns.NoteTurn(e, t)
		for _, key := range t.Reads {
			checks = append(checks, wire.Check{Key: key})
		}
	}

	shares := map[ring.Partition][]wire.Check{}
	for _, c := range checks {
		part := ring.PartitionOf(c.Key)
		shares[part] = append(shares[part], c)
	}
	for _, part := range slices.Sorted(maps.Keys(shares)) {
		if e.Pending() >= e.Config.MaxPending {
			return
		}
		share := wire.NewTransact(&wire.Txn{Checks: shares[part], Hold: t.Hold,
			HasTurn: t.HasTurn, HoldMillis: t.HoldMillis})
		r.send(e, share, deadline, func([]byte) {})
	}
}
