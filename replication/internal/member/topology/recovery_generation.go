package topology

import (
	"encoding/binary"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/register"
	"kvd/replication/ring"
)

// When a majority of the voters is lost, the topology cannot change until an operator forces a
// recovery, which starts a new generation of topologies (ring.Topology.Recover). recovery.go
// creates its first topology. This file moves a node from one generation to the next. The voters
// are the members that choose each topology by Paxos, and env.Known is the latest that this node
// knows to be chosen.
//
// Every message header identifies the generation, so placements of different generations never
// meet. A node that was declared dead and keeps running in the old generation is a non-member to
// the new one.
//
// No surviving member may learn a topology of the old generation that the new one is not based on.
// Each member therefore first raises a durable recovery fence: it stops voting, accepts no further
// topology of its generation, and reports what it knows. The fence ends when the node enters the
// new generation, when a later recovery raises its own fence, when the recovery is abandoned, or
// after FenceTimeout without news, because the recovering node may have crashed. The old generation
// then continues if enough of its voters are back.
//
// If the new generation has begun nevertheless, each of its members sends the topology to the other
// nodes that it hears from, and they enter it late. A node that has meanwhile advanced in the old
// generation cannot. It rejects clients, and can rejoin only with an empty disk.

const (
	FenceTimeout   = time.Minute     // until a fence that is not renewed is lifted
	followTime     = 5 * time.Second // for the peers to follow this node into a new generation
	nonMemberPause = time.Second     // between topologies sent to one non-member
)

// generationMark returns the value that identifies a cluster and generation in message headers. For
// generation 0 it is the cluster ID.
func generationMark(cluster, generation uint64) uint64 {
	if generation == 0 {
		return cluster
	}
	b := binary.LittleEndian.AppendUint64(nil, cluster)
	return ring.KeyHash(binary.LittleEndian.AppendUint64(b, generation))
}

// initGeneration restores the state of this file after a start: the mark, a stored fence, and the
// version of the last value that this voter has accepted.
func (tm *Manager) initGeneration() {
	tm.env.Mark = generationMark(tm.env.Config.Cluster, tm.env.Generation())
	tm.env.Replica.InitGeneration(tm.env.Generation())
	if p := tm.env.Replica.RecoveryFence(); p > tm.env.Generation() {
		tm.fence = p
		tm.fenceExpires = FenceTimeout
	}
	// An unreadable record is reported when the node has to vote.
	if votes, err := replica.LoadVotes(tm.env.Replica.Store(), tm.env.Config.Disk); err == nil {
		tm.rebalancer.voted = votes.Value.Version
	}
}

// mayFollow reports whether this node may apply topology t. It must descend from the current one,
// must not be below the fence, and must not belong to a recovered copy of this cluster.
func (tm *Manager) mayFollow(t *ring.Topology) bool {
	isFencedOff := tm.fence != 0 && t.Generation < tm.fence
	return t.Follows(tm.env.Topology) && !isFencedOff && !tm.isRecoveryOfCopies(t)
}

// generationChanged resets the state that belongs to the previous generation.
func (tm *Manager) generationChanged() {
	tm.env.Mark = generationMark(tm.env.Config.Cluster, tm.env.Generation())
	tm.graceEnds = tm.env.Now.Since + followTime
	tm.fence = 0
	// A stored fence is harmless, because it is not above this generation.
	tm.env.Replica.SetRecoveryFence(0)
	for _, m := range tm.env.Place.Members {
		tm.env.Link(m.ID).ForgetVersion()
	}
	tm.endProposals()
}

// endProposals ends all pending proposals.
func (tm *Manager) endProposals() {
	for n := len(tm.proposing); n > 0; n = len(tm.proposing) {
		tm.proposing[n-1].finish(tm.env) // last first, or ending one would start the next
	}
}

// raiseFence makes this node reject topologies of earlier generations. Its pending proposals may
// still be chosen without its knowledge, so they end in doubt.
func (tm *Manager) raiseFence(generation uint64, from ring.NodeID, id uint64) {
	tm.endProposals()
	tm.fence = generation
	tm.fenceExpires = tm.env.Now.Since + FenceTimeout
	tm.env.Replica.SetRecoveryFence(generation)
	tm.env.Do(replica.StoreRecoveryFence(func(stored uint64, err error) {
		if err == nil && stored == tm.fence { // another recovery may have replaced the fence
			tm.sendPosition(from, id)
		}
	}))
}

func (tm *Manager) liftFence() {
	tm.fence = 0
	tm.env.Replica.SetRecoveryFence(0)
	tm.env.Do(replica.StoreRecoveryFence(nil))
}

func (tm *Manager) tickFence() {
	if tm.fence != 0 && tm.env.Now.Since >= tm.fenceExpires {
		tm.liftFence()
	}
}

// The position of a node is how far it has come in the topologies. A recovery collects it from
// each member with a RecoveryQuery, to which a RecoveryPosition responds.

// position returns a message with this node's generation, topology version, disk and fence.
func (tm *Manager) position(step recoveryStep) RecoveryMessage {
	m := RecoveryMessage{Step: step, Fence: tm.fence, Generation: tm.env.Generation(),
		Version: tm.env.Known.Version,
		Epoch:   tm.env.Place.Epoch, Disk: tm.env.Config.Disk}
	if tm.reports.isCatchingUp() {
		m.flags |= recoveryFresh
	}
	if tm.env.IsReverted() {
		m.flags |= recoveryReverted
	}
	if tm.env.Stored >= tm.env.Place.Epoch {
		m.flags |= recoveryStored
	}
	return m
}

func (tm *Manager) sendRecovery(to ring.NodeID, id uint64, m *RecoveryMessage) {
	tm.env.Send(to, env.ClassRequest, &env.Message{Kind: env.MsgRecovery, ID: id,
		Body: m.AppendTo(nil)})
}

// sendPosition responds to a RecoveryQuery.
func (tm *Manager) sendPosition(to ring.NodeID, id uint64) {
	m := tm.position(RecoveryPosition)
	if to == tm.env.Self {
		tm.positionReceived(to, id, &m)
		return
	}
	tm.sendRecovery(to, id, &m)
}

// sendTopologyAcross sends the current topology to a non-member or a node of another generation, at
// most once per nonMemberPause.
func (tm *Manager) sendTopologyAcross(to ring.NodeID) {
	if last, wasSent := tm.nonMembers[to]; wasSent && tm.env.Now.Since < last+nonMemberPause {
		return
	}
	tm.nonMembers[to] = tm.env.Now.Since
	m := tm.position(RecoveryPosition)
	m.value = tm.env.Encoded
	tm.sendRecovery(to, 0, &m) // it responds to no query, so it has no operation ID
}

// OtherMark handles a message whose header has another mark than this node's (see generationMark),
// and so comes from another generation or another cluster.
func (tm *Manager) OtherMark(from ring.NodeID) {
	if tm.env.Generation() > 0 {
		tm.sendTopologyAcross(from)
	}
	if tm.fence != 0 || tm.env.Now.Since < tm.graceEnds {
		return // a recovery is in progress
	}
	tm.env.SetStanding(from, env.Rejecting)
	tm.env.Counts.WrongCluster++
}

// HandleRecovery handles a MsgRecovery message, which may come from any generation.
func (tm *Manager) HandleRecovery(from ring.NodeID, m *env.Message) {
	peer, err := decodeRecovery(m.Body)
	if err == nil && len(peer.value) > 0 {
		err = tm.ApplyEncoded(peer.value)
	}
	generation := tm.env.Generation()
	if peer.Generation > generation && tm.fence == 0 {
		tm.env.SetStanding(from, env.Rejecting) // this node cannot enter that generation
	}

	isSameGeneration := peer.Generation == generation
	hasOlderVersion := isSameGeneration && peer.Version < tm.env.Known.Version
	isBehind := peer.Generation < generation || hasOlderVersion
	switch {
	case err != nil:
		tm.env.Counts.Malformed++

	case tm.env.Links[from] == nil:
		tm.NotifyFormerMember(from)

	case peer.Step == RecoveryPosition:
		// The topology is sent in this way even within one generation. The peer may know no current
		// member, and accepts no other message from a node that it does not know.
		if isBehind {
			tm.sendTopologyAcross(from)
		}
		tm.positionReceived(from, m.ID, &peer)

	case peer.Step == recoveryLift:
		if peer.Fence == tm.fence {
			tm.liftFence()
		}

	// The remaining cases handle a RecoveryQuery.
	case isSameGeneration && peer.Fence > peer.Generation && peer.Fence >= tm.fence:
		// The query asks for a fence, and this node has no higher one.
		tm.raiseFence(peer.Fence, from, m.ID) // responds once the fence is durable

	case isBehind:
		response := tm.position(RecoveryPosition)
		response.value = tm.env.Encoded
		tm.sendRecovery(from, m.ID, &response)

	default:
		tm.sendPosition(from, m.ID)
	}
}

// ApplyEncoded applies an encoded topology of any generation, if this node may follow it.
func (tm *Manager) ApplyEncoded(value []byte) error {
	v, err := register.DecodeValue(value)
	if err != nil {
		return err
	}
	return tm.ApplyTopology(v)
}

// isRecoveryOfCopies reports whether t was made by recovering copies of this node's cluster, such
// as restored backups, which the original must not follow. Such a topology starts another
// generation, in which no member has the disk that it has here.
func (tm *Manager) isRecoveryOfCopies(t *ring.Topology) bool {
	if t.Generation == tm.env.Generation() || !tm.env.OnRecordedDisk() {
		return false
	}
	for _, m := range t.Members {
		old, _ := tm.env.Place.Member(m.ID)
		if m.State != ring.Lost && (old.Disk == m.Disk || old.Disk == 0) {
			return false
		}
	}
	return true
}
