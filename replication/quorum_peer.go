package replication

import (
	"slices"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// This file handles the read and write requests of other coordinators, and routes the responses to
// this node's own requests.

// peerWrite merges an object, or all objects of a batch atomically, and acknowledges once the write
// has the requested durability.
func (c *Core) peerWrite(from ring.NodeID, m *peerMessage) {
	both := slices.Concat(m.key, m.object) // the message's memory is reused after Step
	key := both[:len(m.key):len(m.key)]
	o, err := version.DecodeObject(both[len(key):])
	if err != nil || len(o.Clock) == 0 {
		c.Counts.Malformed++
		return
	}
	if m.flags&flagRepair != 0 {
		c.Counts.RepairsReceived++
	}
	if m.flags&flagHandoff != 0 {
		c.Counts.HintsReceived++
		c.missed(from, ring.PartitionOf(m.key))
	}
	w := c.newWork()
	*w = Work{Kind: WorkMerge, For: forPeerWrite, From: from, ID: m.id,
		Part: ring.PartitionOf(key), Key: key, Object: o, Durability: m.durability}
	for _, e := range m.entries {
		o, err := version.DecodeObject(append([]byte(nil), e.Object...))
		if err != nil || len(o.Clock) == 0 {
			c.Counts.Malformed++
			return
		}
		w.Others = append(w.Others, &Work{Key: append([]byte(nil), e.Key...), Object: o})
	}
	if m.target != 0 {
		w.Targets = []uint32{m.target}
	} else if !c.place.Writes(c.self, w.Part) {
		c.Counts.NotOwned++ // the sender has another placement; store nothing
		return
	}
	c.do(w)
}

func (c *Core) peerWritten(w *Work) {
	if w.Result.Err == nil && !w.Result.Durable {
		return
	}
	if w.Result.Err != nil {
		c.missed(w.From, w.Part)
	} else if w.Result.Changed {
		c.Counts.Merged++
	}
	c.send(w.From, ClassRequest, &peerMessage{kind: peerWriteAck, id: w.ID,
		ack: ackOf(w.Result.Err)})
}

// peerRead responds with the object of a key, or with only its digest if that was requested.
func (c *Core) peerRead(from ring.NodeID, m *peerMessage) {
	part := ring.PartitionOf(m.key)
	if !c.readsCount(part) {
		c.send(from, ClassRequest, &peerMessage{kind: peerReadAck, id: m.id, ack: ackFailed})
		return
	}
	w := c.newWork()
	*w = Work{Kind: WorkRead, For: forPeerRead, From: from, ID: m.id, Part: part,
		Key: append([]byte(nil), m.key...), OnlyDigest: m.flags&flagDigest != 0}
	c.do(w)
}

func (c *Core) peerHasRead(w *Work) {
	m := peerMessage{kind: peerReadAck, id: w.ID, ack: ackOf(w.Result.Err)}
	if w.Result.Err == nil {
		m.digest = w.Result.Digest
		if !w.OnlyDigest {
			m.flags, m.object = flagFound, w.Result.Encoded
		}
	}
	c.send(w.From, ClassRequest, &m)
}

// writeAck passes an acknowledgment to the operation that sent the write.
func (c *Core) writeAck(from ring.NodeID, m *peerMessage) {
	c.noteWriteAck(from, m)
	switch op := c.ops[m.id].(type) {
	case *putOp:
		op.acked(c, from, m)
	case *getOp:
		op.repaired(c, from, m.ack)
	case *handoff:
		op.acked(c, from, m)
	}
}

func (c *Core) readAck(from ring.NodeID, m *peerMessage) {
	switch op := c.ops[m.id].(type) {
	case *getOp:
		op.readAck(c, from, m)
	case *prereadOp:
		op.readAck(c, from, m)
	case *explainOp:
		o, err := version.Object{}, error(nil)
		if len(m.object) > 0 {
			o, err = version.DecodeObject(append([]byte(nil), m.object...))
		}
		if err != nil {
			c.Counts.Malformed++
			m.ack = ackCorrupt
		}
		op.has(c, from, o, m.ack)
	}
}

// durabilityOfRepair is the strongest class, because a repair does not know the durability of the
// original write.
const durabilityOfRepair = lsm.Sync
