package repair

import (
	"slices"

	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

// The subsystems of this package run in the control shard. Requests run concurrently in other
// shards, and must not touch their state. The control shard therefore publishes what requests need
// in an env.View. This file supplies that part of the View, and gives requests access to it.

// FollowsDiskLoss implements env.RepairState.
func (s *Services) FollowsDiskLoss() bool { return s.CatchUp.FollowsDiskLoss() }

// CatchingUp implements env.RepairState. It returns the partitions for which the reads of this node
// do not count toward a quorum, because it still awaits the data of other replicas; see [CatchUp].
// The second result is for sloppy quorums. It runs after every step of the control shard.
func (s *Services) CatchingUp() (parts, sloppy ring.PartitionSet) {
	isDown := func(m ring.Member) bool {
		return m.State == ring.Lost || s.env.Liveness(m.ID) == gossip.Down
	}
	// While a replica is awaited, local reads can count only if that replica is down. If no node is
	// down, the cached set of all awaited partitions is therefore the result.
	cu := &s.CatchUp
	if len(cu.awaited) == 0 || !slices.ContainsFunc(s.env.Place.Members, isDown) {
		parts, sloppy = cu.awaitedPartitions(), cu.awaitedPartitions()
	} else {
		for part := range cu.awaited {
			if !cu.ReadsCount(part) {
				parts.Flip(int(part))
			}
			if !cu.SloppyReadsCount(part) {
				sloppy.Flip(int(part))
			}
		}
	}

	for _, id := range cu.unconfirmed {
		for _, part := range s.AntiEntropy.shared[id] {
			if !parts.Has(int(part)) && !cu.ReadsCount(part) {
				parts.Flip(int(part))
			}
		}
	}
	return parts, sloppy
}

// DescribePeer implements env.RepairState. It adds whether [Backoff] limits the repair traffic to a
// peer, and in which partitions that peer may have writes that this node lacks; see [Verification].
func (s *Services) DescribePeer(id ring.NodeID, state env.PeerState) env.PeerState {
	r := s.Backoff.of[id]
	state.LimitsRepair = r != nil && (r.pause > 0 || r.failures > 0)
	state.Unverified = s.Verification.inDoubt(id)
	return state
}

// Proxy represents [CatchUp] and [Backoff] outside the control shard. It serves queries from
// the shard's env.View, and posts an update to the control shard only if it changes something.
type Proxy struct {
	env      *env.Env
	services *Services // only for use in a task of the control shard
}

// Proxy returns the proxy for the shard of e.
func (s *Services) Proxy(e *env.Env) *Proxy { return &Proxy{e, s} }

// ReadsCount is CatchUp.ReadsCount.
func (p *Proxy) ReadsCount(part ring.Partition) bool {
	return !p.env.IsCatchingUp(part, false) && !p.env.HasLoss(part)
}

// SloppyReadsCount is CatchUp.SloppyReadsCount.
func (p *Proxy) SloppyReadsCount(part ring.Partition) bool {
	return !p.env.IsCatchingUp(part, true)
}

// FollowsDiskLoss is CatchUp.FollowsDiskLoss.
func (p *Proxy) FollowsDiskLoss() bool { return p.env.FollowsDiskLoss() }

// NoteWriteAck is Backoff.NoteWriteAck for the response to a client's write. Such a response
// matters only if it is a success from a peer whose repair traffic is limited.
func (p *Proxy) NoteWriteAck(id ring.NodeID, m *env.Message) {
	if m.Ack == env.AckOK && p.env.Link(id).State.LimitsRepair {
		ack := &env.Message{Kind: m.Kind, ID: m.ID, Ack: m.Ack}
		p.env.Post(env.Control, func() {
			p.services.Backoff.NoteWriteAck(id, ack)
			p.services.env.Touch(id)
		})
	}
}
