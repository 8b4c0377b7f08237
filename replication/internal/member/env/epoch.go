package env

import (
	"time"

	"kvd/replication/ring"
)

// Two nodes that disagree on the owners of a partition must not cooperate on it. This file detects
// such disagreement from the epoch in each message, and exchanges the topology to resolve it.
// Package topology applies a newer topology.

// requestPause is the minimum time between requests for the topology, beyond the round trip.
const requestPause = 50 * time.Millisecond

// epochOf returns the epoch for a message's header: the partition epoch if the message concerns one
// partition, and otherwise this node's topology epoch.
// isAbout is true in the first case, and part is then that partition.
func (e *Env) epochOf(m *Message) (epoch uint64, part ring.Partition, isAbout bool) {
	part, isAbout = m.about()
	if isAbout {
		return e.Place.EpochOf(part), part, true
	}
	return e.Place.Epoch, 0, false
}

// CheckEpoch reports whether a message may be processed. If the epochs differ, the node with the
// older topology obtains the newer one. A request for a partition is then rejected with AckStale,
// so that the sender retries.
func (e *Env) CheckEpoch(from ring.NodeID, m *Message) bool {
	mine, part, isAbout := e.epochOf(m)
	switch {
	case m.Epoch == mine || m.Kind == MsgGossip: // gossip carries its own topology version
		return true
	case m.Epoch > mine:
		e.RequestTopology(from)
	default:
		e.SendTopology(from)
	}

	if !isAbout {
		// Other messages need no agreement, except for the two that compare all partitions which
		// both nodes own. That set depends on the topology.
		return m.Kind != MsgSummary && m.Kind != MsgRoots
	}

	e.Counts.WrongEpoch++
	response := Message{ID: m.ID, Part: part, Ack: AckStale}
	switch m.Kind {
	case MsgWrite:
		response.Kind = MsgWriteAck
	case MsgRead:
		response.Kind = MsgReadAck
	case MsgScan:
		response.Kind = MsgPage
	case MsgScanDigest:
		response.Kind = MsgPageDigest
	case MsgPull:
		response.Kind = MsgPulled
	case MsgPaxos:
		// The request is dropped, but its notes are kept (see attempts.go). The sender has stored
		// its proposal, so a move can still bring it to the new owners. A client that then asks for
		// the outcome of its write needs the notes.
		e.KeepNotes(from, part, m.Notes)
		return false
	default:
		return false
	}
	e.Send(from, ClassRequest, &response)
	return false
}

// RequestTopology requests the topology from a node that has a newer one.
func (e *Env) RequestTopology(from ring.NodeID) {
	if e.Now.Since < e.shared.nextRequestAt.get() {
		return
	}
	e.shared.nextRequestAt.raise(e.Now.Since + e.Link(from).MinRoundTrip() + requestPause)
	e.Send(from, ClassRequest, &Message{Kind: MsgTopology})
}

// SendTopology sends the current topology to a node, unless it was already sent on this connection.
func (e *Env) SendTopology(to ring.NodeID) {
	if e.Link(to).NoteVersion(e.Known.Version) {
		e.Send(to, ClassRequest, &Message{Kind: MsgTopology, Body: e.Encoded})
	}
}

// NoteVersion records that the peer has a topology version. It returns false if the peer was
// already known to have that version or a later one.
func (t *traffic) NoteVersion(version uint64) bool {
	for old := t.sentVersion.Load(); old < version; old = t.sentVersion.Load() {
		if t.sentVersion.CompareAndSwap(old, version) {
			return true
		}
	}
	return false
}

// ForgetVersion makes the next SendTopology send the topology again.
func (t *traffic) ForgetVersion() { t.sentVersion.Store(0) }
