package core

import (
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file dispatches the transactions whose keys are in several partitions.

func hasHome(op *wire.Op) bool { return op.Txn != nil && op.Txn.Home != nil }

// divertTxn serves or refuses a transaction that must not go to the leader of op.Key, and reports
// whether it has done so.
func (s *Shard) divertTxn(from env.Origin, op *wire.Op, raw []byte, deadline time.Duration) bool {
	t := op.Txn
	switch isFromClient := from.Node == "" && from.Waiter == nil; {
	case t.Step != nil && isFromClient:
		s.Env.Reject(from, wire.ErrOnlyForMembers)
		return true
	case t.Step != nil || !t.SpansPartitions():
		if t.HasTurn && isFromClient { // its cycle may end with a snapshot of several partitions
			s.settled.Turns.NoteTurn(s.Env, t)
		}
		return false
	}

	err := linear.CheckKeys(s.Env, op)
	// A peer that forwards one has seen the level rise, so all members support it.
	if err == nil && isBelowLevel(s.Env, from) {
		err = t.CheckPartition()
	}
	switch {
	case err != nil:
		s.Env.Reject(from, err)
	case !op.Changes():
		s.settled.Transact(from, t, deadline)
	case len(raw) > wire.MaxInvokeBytes && from.Node == "" && op.Attempt == nil:
		return s.coordinateHere(from, op, deadline)
	default:
		return false
	}
	return true
}

func isBelowLevel(e *env.Env, from env.Origin) bool {
	return from.Node == "" && from.Waiter == nil && !ring.HasNewFeatures(e.Level())
}

// coordinateHere gives a large transaction a home that this node leads, because it may not fit in a
// message to another leader. It reports whether it has changed the home.
func (s *Shard) coordinateHere(from env.Origin, op *wire.Op, deadline time.Duration) bool {
	e := s.Env
	leads := func(part ring.Partition) bool {
		if promised := e.Replica.PromisedTo(part); promised != 0 && promised != cas.Closed {
			return promised.Node() == e.Self.Number() && e.Place.Writes(e.Self, part)
		}
		owners := e.Place.Owners(part)
		return len(owners) > 0 && owners[0] == e.Self
	}
	if op.Txn.RecordsVersions || cas.IsCommitKey(op.Key) || leads(ring.PartitionOf(op.Key)) {
		return false
	}

	first := ring.Partition(e.Config.Rand.IntN(ring.Partitions))
	for i := range ring.Partition(ring.Partitions) {
		if part := (first + i) % ring.Partitions; leads(part) {
			op.Txn.Home = cas.CommitKey(part)
			s.serveInOwnShard(from, wire.NewTransact(op.Txn).Encode(), deadline)
			return true
		}
	}
	return false
}
