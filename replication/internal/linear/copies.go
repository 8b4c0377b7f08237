package linear

import (
	"slices"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// copiesMessage handles a MsgCopies, which repairs this node with Paxos records that it has missed.
// They come from hinted handoff, or from the anti-entropy of version 1.2. Such copies do not count
// as votes, so their acknowledgment does not wait for a sync.
//
// The field Digest carries the sender's purge generation. The store rejects records from before its
// last purge of tombstones, because they could resurrect a deleted key.
func (lm *Mode) copiesMessage(from ring.NodeID, m *env.Message) {
	id, part, records := m.ID, m.Part, keepObjects(m.Entries)
	lm.env.Do(replica.RepairRecords(part, records, m.Digest, func(laterGen uint64, err error) {
		if id != 0 { // only hinted handoff sends an ID
			lm.env.Counts.HintsReceived++
		} else if err == nil {
			lm.env.Counts.RepairsReceived += uint64(len(records))
		}

		// If the store has rejected the records, the sender is told the purge generation, in a
		// MsgCopies without records. Such a message is not acknowledged in turn.
		ack := env.Message{Kind: env.MsgWriteAck, ID: id, Ack: env.AckOf(err)}
		if laterGen > 0 && id != 0 {
			ack.Ack = env.AckStale // the sender keeps its hint
		}
		if len(records) > 0 {
			lm.env.Send(from, env.ClassRequest, &ack)
		}
		if laterGen > 0 {
			lm.env.Send(from, env.ClassBulk,
				&env.Message{Kind: env.MsgCopies, Part: part, Digest: laterGen})
		}
	}))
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
