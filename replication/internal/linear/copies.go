package linear

import (
	"slices"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// copiesMessage handles a MsgCopies, which repairs this node with Paxos records that it has missed.
// They come from hinted handoff, or from the anti-entropy of a peer that cannot send them in a
// stream (see env.SelectiveStreams). Such copies do not count as votes, so their acknowledgment
// does not wait for a sync.
//
// The field Digest carries the sender's purge generation. The store rejects records from before its
// last purge of tombstones, because they could resurrect a deleted key.
func (lm *Mode) copiesMessage(from ring.NodeID, m *env.Message) {
	lm.env.Do(&replica.Work{Kind: replica.WorkTakeCopies, For: env.ForCopies, From: from, ID: m.ID,
		Part: m.Part, Entries: keepObjects(m.Entries),
		Copies: &replica.RecordTransfer{Promise: cas.AcceptorState{Gen: m.Digest}}})
}

// copiesTaken acknowledges repaired records. If the store has rejected them, Result.Gen is its
// purge generation. The sender is then told that generation, in a MsgCopies without records. Such a
// message is not acknowledged in turn.
func (lm *Mode) copiesTaken(w *replica.Work) {
	if w.ID != 0 { // only hinted handoff sends an ID
		lm.env.Counts.HintsReceived++
	} else if w.Result.Err == nil {
		lm.env.Counts.RepairsReceived += uint64(len(w.Entries))
	}

	ack := env.Message{Kind: env.MsgWriteAck, ID: w.ID, Ack: env.AckOf(w.Result.Err)}
	if w.Result.Gen > 0 && w.ID != 0 {
		ack.Ack = env.AckStale // the sender keeps its hint
	}
	if len(w.Entries) > 0 {
		lm.env.Send(w.From, env.ClassRequest, &ack)
	}
	if w.Result.Gen > 0 {
		lm.env.Send(w.From, env.ClassBulk, &env.Message{Kind: env.MsgCopies, Part: w.Part,
			Digest: w.Result.Gen})
	}
}

// keepObjects copies entries out of a message.
func keepObjects(entries []replica.Entry) []replica.Entry {
	mem := replica.Arena{}
	all := slices.Clone(entries)
	for i := range all {
		all[i].Key = mem.Copy(all[i].Key)
		all[i].Object = mem.Copy(all[i].Object)
	}
	return all
}
