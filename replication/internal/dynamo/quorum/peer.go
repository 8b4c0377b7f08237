package quorum

import (
	"slices"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// This file handles the read and write requests of other coordinators, and routes the responses to
// this node's own requests.
//
// Handlers do not wait for the disk. peerWrite and peerRead submit a replica.Work, and its field
// For routes the result to peerWritten or peerHasRead. A write may report twice: when it is
// visible, and when it is durable.

// peerWrite merges an object, or all objects of a batch atomically, and acknowledges once the write
// has the requested durability.
func (qm *Mode) peerWrite(from ring.NodeID, m *env.Message) {
	w := qm.env.NewWork()
	*w = replica.Work{Kind: replica.WorkMerge, For: env.ForPeerWrite, From: from, ID: m.ID,
		Part: ring.PartitionOf(m.Key), Durability: m.Durability}
	// SetMerge copies its arguments, because the message's memory is reused after this call.
	if err := replica.SetMerge(w, m.Key, m.Object); err != nil {
		qm.env.Counts.Malformed++
		return
	}

	// Hinted handoff and the retirement of markers (retire.go) are background work, which the store
	// refuses before it refuses the writes of clients. Read repair is not, because a client waits
	// for it. It has the same flag as a retirement, but a message ID other than 0.
	isRetirement := m.Flags&env.FlagRepair != 0 && m.ID == 0
	if m.Flags&env.FlagHandoff != 0 || isRetirement {
		replica.SetRepair(w)
	}

	// For a blind write, one without a causal context, this node acts as a witness: it reports the
	// stored values that the write does not replace; see witness.go.
	w.Blind = m.Flags&env.FlagCompare != 0
	if m.Flags&env.FlagRepair != 0 {
		qm.env.Counts.RepairsReceived++
	}
	if m.Flags&env.FlagHandoff != 0 {
		qm.env.Counts.HintsReceived++
		qm.env.NoteBacklog()
	}

	w.Others = slices.Grow(w.Others, len(m.Entries))
	for i := range m.Entries {
		other := qm.env.NewWork()
		if err := replica.SetMerge(other, m.Entries[i].Key, m.Entries[i].Object); err != nil {
			qm.env.Counts.Malformed++
			return
		}
		w.Others = append(w.Others, other)
	}

	if m.Target != 0 { // this node is the fallback replica of that owner, and stores a hint
		w.Targets = []uint32{m.Target}
	} else if !qm.env.Place.Writes(qm.env.Self, w.Part) {
		qm.env.Counts.NotOwned++ // the sender has another placement; store nothing
		return
	}
	qm.env.Do(w)
}

// peerWritten acknowledges a write when it is durable or has failed. A write without a causal
// context may have findings, stored values that it does not replace (witness.go). Those are sent in
// an additional response as soon as the write is applied.
func (qm *Mode) peerWritten(w *replica.Work) {
	isOver := w.Result.Err != nil || w.Result.Durable
	if !isOver && len(w.Result.Entries) == 0 {
		return
	}
	if isOver && w.Result.Err == nil && w.Result.Changed {
		qm.env.Counts.Merged++
	}
	m := qm.ackOfWrite(w)
	qm.env.Send(w.From, env.ClassRequest, &m)
}

// peerRead responds with the object of a key, or with only its digest if that was requested.
func (qm *Mode) peerRead(from ring.NodeID, m *env.Message) {
	part := ring.PartitionOf(m.Key)
	// A node that is catching up after the loss of its disk may lack writes that it has
	// acknowledged, so its response must not count toward a quorum.
	if !qm.readsCount(part, m.Flags&env.FlagSloppy != 0) {
		qm.env.Send(from, env.ClassRequest,
			&env.Message{Kind: env.MsgReadAck, ID: m.ID, Ack: env.AckFailed})
		return
	}
	w := qm.env.NewWork()
	*w = replica.Work{Kind: replica.WorkRead, For: env.ForPeerRead, From: from, ID: m.ID,
		Part: part, OnlyDigest: m.Flags&env.FlagDigest != 0}
	replica.SetKey(w, m.Key)
	if m.Flags&env.FlagSynced != 0 {
		replica.SetSynced(w)
	}
	qm.env.Do(w)
}

// peerHasRead sends the result of the local read that peerRead has started.
func (qm *Mode) peerHasRead(w *replica.Work) {
	m := env.Message{Kind: env.MsgReadAck, ID: w.ID, Ack: env.AckOf(w.Result.Err)}
	if w.Result.Err == nil {
		m.Digest = w.Result.Digest
		if !w.OnlyDigest {
			m.Flags = env.FlagFound
			m.Object = w.Result.Encoded
		}
	}
	qm.env.Send(w.From, env.ClassRequest, &m)
}

// writeAck passes an acknowledgment to the operation that sent the write.
func (qm *Mode) writeAck(from ring.NodeID, m *env.Message) {
	qm.backoff.NoteWriteAck(from, m)
	switch op := qm.env.Ops[m.ID].(type) {
	case *putOp:
		op.acked(qm.env, from, m)
		op.recycleIfOver()
	case *getOp:
		op.repaired(qm.env, from, m.Ack)
	case writeWaiter:
		op.WriteAcked(qm.env, from, m)
	}
}

// readAck passes a response to the operation that sent the read.
func (qm *Mode) readAck(from ring.NodeID, m *env.Message) {
	switch op := qm.env.Ops[m.ID].(type) {
	case *getOp:
		op.readAck(qm.env, from, m)
		op.recycleIfOver()
	case readWaiter:
		op.ReadAcked(qm.env, from, m)
	}
}

// writeWaiter and readWaiter are operations of other subsystems that send writes or reads to the
// replicas, such as hinted handoff. They receive the responses.
type (
	writeWaiter interface {
		WriteAcked(e *env.Env, from ring.NodeID, m *env.Message)
	}
	readWaiter interface {
		ReadAcked(e *env.Env, from ring.NodeID, m *env.Message)
	}
)
