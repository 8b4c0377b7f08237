package core

import (
	"context"
	"time"

	"kvd/lsm/budget"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file admits the requests of clients and those that peers have forwarded, checks them, and
// passes each to the replication mode of its key (see env.Mode) or to the subsystem for its kind.

// MaxRequestTime caps the deadline of a request, because its timers and the record that detects a
// duplicate stay in memory until the deadline, even after the response. It must be shorter than the
// tombstone grace period of a cache; see repair.TombstoneGC.
const MaxRequestTime = time.Minute

// forwardCopies is the number of copies of a forwarded write in memory: in the request, the object,
// the batch and the messages to the other replicas.
const forwardCopies = 5

func originOf(node ring.NodeID, token uint64, op *wire.Op) env.Origin {
	return env.Origin{Node: node, Token: token, IsWrite: op.Changes(),
		IsAdmin: op.Kind == wire.KindRing || op.Kind == wire.KindMembers}
}

// request admits a client request, or rejects it if too many are in flight. A request that is part
// of a command that has already been admitted (Accepted) is never rejected. It counts toward the
// limit too, so that new requests are rejected in its place.
func (s *Shard) request(r *clientRequest) {
	from := originOf("", r.token, &r.op)
	isAdmitted := s.Env.Admit(from)
	if !isAdmitted && r.handling != Accepted {
		s.Env.Counts.Overloaded++
		s.Env.Reject(from, wire.ErrOverloaded)
		return
	}
	deadline := min(r.deadline, s.Env.Now.Since+MaxRequestTime)
	// If authentication is enabled later, the node must wait until the requests that it has
	// admitted without it have ended, so it notes their deadlines; see env.Env.Quarantine. Two
	// kinds are exempt, because they get no data from peers.
	if r.op.Kind != wire.KindRing && r.op.Kind != wire.KindAwait {
		s.Env.NoteDeadline(deadline)
	}

	switch {
	case r.maySettle():
		s.serveRead(from, r, deadline)
	case r.handling == OnlySettled:
		s.Env.Reject(from, wire.ErrOverloaded)
	default:
		s.serve(from, &r.op, r.err, r.raw, deadline)
	}
}

// serveInOwnShard passes a request that has been admitted to its data shard: one that has waited in
// the control shard (see topology.Gate), or a read that is not settled.
func (s *Shard) serveInOwnShard(from env.Origin, raw []byte, deadline time.Duration) {
	op, err := wire.DecodeOp(raw)
	number := shardOfOp(&op)
	s.Env.Post(number, func() { s.core.Shards[number].serve(from, &op, err, raw, deadline) })
}

// check returns why a request cannot be served, whatever its replication mode.
func (s *Shard) check(op *wire.Op, deadline time.Duration) error {
	if err := op.Check(); err != nil {
		return err
	}

	// Only linearizable buckets support an attempt, whose outcome the sender can ask for later (see
	// package attempt), and a capture, which records writes for a mirror (see wire.Op.IsCapture).
	needsLinearizable := op.Attempt != nil || op.IsCapture
	switch {
	case s.Env.IsReverted():
		return env.ErrReverted
	case deadline <= s.Env.Now.Since:
		return context.DeadlineExceeded // it has waited for the shard, or at the gate
	case s.isMisrouted(op):
		return &wire.EpochError{Have: op.Epoch, Want: s.Env.Place.Epoch}
	case hasHome(op): // op.Key only names a partition
		return nil
	case op.Kind != wire.KindExplain && len(op.Key) > 0 &&
		s.Env.Config.Policy(op.Key) == version.Closed:
		return replica.ErrBucketClosed // it is being changed to or from linearizable
	case needsLinearizable && !s.Env.IsLinearizable(op.Key):
		return s.Env.NotLinearizable()
	}
	return nil
}

// serve dispatches a request. op and err are the result of decoding raw, of which serve takes
// ownership.
func (s *Shard) serve(from env.Origin, op *wire.Op, err error, raw []byte, deadline time.Duration) {
	if err == nil {
		err = s.check(op, deadline)
	}
	if err != nil {
		s.Env.Reject(from, err)
		return
	}
	if op.Txn != nil && s.divertTxn(from, op, raw, deadline) {
		return
	}

	// Only the quorum mode has sloppy quorums. Another may pass raw on to a node of version 1.2,
	// which does not know the mark.
	if op.Sloppy && len(op.Key) > 0 && s.router.modes[s.modeIndex(op.Key)] != s.lastMode() {
		op.Sloppy = false
		raw = op.Encode()
	}

	caches := s.caches.of(s.Env.Topology)
	applyDefaultTTL(caches, op)
	op.ShowsExpiry = op.SeesDefaultTTL(caches)
	if mayAccessLegacyObject(op) {
		// The quorum mode serves this request, although the bucket may be linearizable. Every owner
		// must see a deletion: one that kept the value would reject commit records.
		if op.Tombstone {
			op.Level = ring.All
		}
		op.Strict, op.Sloppy = true, false
		s.lastMode().Start(from, *op, raw, deadline)
		return
	}

	switch op.Kind {
	case wire.KindRead, wire.KindWrite, wire.KindBatch, wire.KindChange, wire.KindTransact,
		wire.KindInvoke:
		mode, err := s.modeFor(op)
		if err != nil {
			s.Env.Reject(from, err)
			return
		}
		mode.Start(from, *op, raw, deadline)
	case wire.KindPage:
		s.lastMode().Start(from, *op, raw, deadline)
	case wire.KindExplain:
		s.startExplain(from, *op, deadline)
	case wire.KindMembers:
		s.core.Topology.Manager.StartMembers(from, *op, raw, deadline)
	case wire.KindJournal, wire.KindAwait:
		s.core.feed.Start(from, op, deadline)
	case wire.KindRing:
		r := s.core.Ring()
		r.WallMillis = s.Env.Now.WallMillis
		s.Env.RespondJSON(from, r)
	}
}

// modeFor returns the mode that serves a request with keys, or an error if that mode does not
// support the request.
func (s *Shard) modeFor(op *wire.Op) (env.Mode, error) {
	if hasHome(op) {
		return s.Linear, nil // which checks the keys
	}
	index := s.modeIndex(op.Key)
	if op.Ceiling != 0 && s.router.modes[index] != s.lastMode() {
		// A ceiling is an upper bound on the timestamp of a write, which lets a repetition of the
		// write supersede it (see package sender). Only the quorum mode, lastMode, supports one, so
		// the client has outdated bucket rules. After this error, it sends the write again without
		// a ceiling.
		return nil, &wire.MessageError{Kind: op.Kind, Reason: "the bucket takes no ceiling"}
	}

	switch op.Kind {
	case wire.KindChange, wire.KindTransact, wire.KindInvoke:
		if !s.core.modes[index].HasTransactions {
			return nil, s.Env.NotLinearizable()
		}
	case wire.KindBatch:
		err := s.checkBatchKey(op.Key, index)
		for i := 0; i < len(op.Others) && err == nil; i++ {
			err = s.checkBatchKey(op.Others[i].Key, index)
		}
		if err != nil {
			return nil, err
		}
	}

	return s.router.modes[index], nil
}

// checkBatchKey returns an error if a key cannot be in a batch for the mode at the given position.
func (s *Shard) checkBatchKey(key []byte, batchMode int) error {
	const advice = "; write one key at a time"
	index := s.modeIndex(key)
	if spec := &s.core.modes[index]; !spec.HasBatches {
		return &wire.BatchError{Reason: spec.Name + " buckets do not support batches" + advice}
	}
	if index != batchMode {
		return &wire.BatchError{Reason: "a batch cannot span replication modes" + advice}
	}
	return nil
}

func (s *Shard) modeIndex(key []byte) int {
	return s.core.modes.indexOf(key, s.Env.Config.Policy(key))
}

// lastMode returns the quorum mode. It is last in the list, and serves the keys that no other mode
// takes; see modeList.
func (s *Shard) lastMode() env.Mode { return s.router.modes[len(s.router.modes)-1] }

// mayAccessLegacyObject reports whether a request reads or deletes the key of a commit record,
// which is reserved for the multi-key transactions of a partition. A legacy object is a value that
// a client stored under such a key before it was reserved. The request succeeds only if the key has
// such a value; see replica.IsLegacy.
func mayAccessLegacyObject(op *wire.Op) bool {
	isDelete := op.Kind == wire.KindWrite && op.Tombstone
	return cas.IsCommitKey(op.Key) && (op.Kind == wire.KindRead || isDelete)
}

// isMisrouted reports whether a client has chosen this node by an outdated ring. Any node can serve
// any request, but a current owner responds sooner.
func (s *Shard) isMisrouted(op *wire.Op) bool {
	part := op.Part
	switch op.Kind {
	case wire.KindRead, wire.KindWrite, wire.KindBatch, wire.KindChange, wire.KindTransact:
		part = ring.PartitionOf(op.Key)
	case wire.KindPage: // it names its partition
	default:
		return false
	}
	return op.Epoch != 0 && part < ring.Partitions && op.Epoch < s.Env.Place.EpochOf(part) &&
		!s.Env.Place.Owns(s.Env.Self, part)
}

// forwardedHere serves a request that another node has forwarded.
func (s *Shard) forwardedHere(from ring.NodeID, m *env.Message) {
	const maxMillis = uint64(MaxRequestTime / time.Millisecond)
	left := time.Duration(min(m.Millis, maxMillis)) * time.Millisecond
	if !s.served.add(s.Env, from, m.ID, s.Env.Now.Since+left) {
		return // a duplicate message
	}

	deadline, isTimely := s.Env.ForwardedDeadline(from, m, left)
	if !isTimely {
		// ForwardedDeadline has sent the refusal.
		return
	}

	s.Env.NoteDeadline(deadline)
	s.Env.AdmitForwarded()
	raw := append([]byte(nil), m.Body...)
	op, err := wire.DecodeOp(raw)
	o := originOf(from, m.ID, &op)
	o.IsTimed = m.Timing.IsPresent
	if !s.Env.Retain(o, forwardCopies*len(raw)) {
		err = budget.ErrExhausted
	}
	s.serve(o, &op, err, raw, deadline)
}
