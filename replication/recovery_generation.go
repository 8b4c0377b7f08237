package replication

import (
	"encoding/binary"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/register"
	"kvd/replication/ring"
)

// When a majority of the voters is lost, the topology cannot change until an operator forces a
// recovery, which starts a new generation of topologies (ring.Topology.Recover). recovery.go
// creates the first one. This file moves a node from one generation to the next.
//
// Every message header identifies the generation, so placements of different generations never
// meet. A node that was declared dead and keeps running in the old generation is a non-member to
// the new one.
//
// No surviving member may learn a topology of the old generation that the new one is not based on.
// Each member therefore first raises a durable recovery fence: it stops voting, accepts no further
// topology of its generation, and reports what it knows. The fence ends when the node enters the
// new generation, when a later recovery raises its own fence, when the recovery is abandoned, or
// after fenceTimeout without news, because the recovering node may have crashed. The old generation
// then continues if enough of its voters are back.
//
// If the new generation has begun nevertheless, each of its members sends the topology to the other
// nodes that it hears from, and they enter it late. A node that has meanwhile advanced in the old
// generation cannot. It rejects clients, and can rejoin only with an empty disk.

// lines is the Core's state for topology generations, which ring.Topology calls lines.
type lines struct {
	mark         uint64        // identifies cluster and generation in message headers
	fence        uint64        // lowest generation that the node may enter; 0: no fence
	fenceExpires time.Duration // when the fence is lifted, unless renewed
	graceEnds    time.Duration // until then, peers may still be in the old generation
}

const (
	fenceTimeout   = time.Minute
	followTime     = 5 * time.Second
	nonMemberPause = time.Second // between topologies sent to one non-member
)

// generationMark returns the value that identifies a cluster and generation in message headers. For
// generation 0 it is the cluster ID.
func generationMark(cluster, line uint64) uint64 {
	if line == 0 {
		return cluster
	}
	b := binary.LittleEndian.AppendUint64(nil, cluster)
	return ring.KeyHash(binary.LittleEndian.AppendUint64(b, line))
}

// generation returns the generation of the current topology.
func (c *Core) generation() uint64 {
	if c.topology == nil {
		return 0
	}
	return c.topology.Line
}

func (c *Core) initGeneration() {
	c.mark = generationMark(c.cfg.Cluster, c.generation())
	c.replica.InitGeneration(c.generation())
	if p := c.replica.RecoveryFence(); p > c.generation() {
		c.fence, c.fenceExpires = p, fenceTimeout
	}
	// An unreadable record is reported when the node has to vote.
	if votes, err := replica.LoadVotes(c.replica.Store(), c.cfg.Disk); err == nil {
		c.steering.voted = votes.Value.Turn
	}
}

// mayFollow reports whether this node may apply topology t.
func (c *Core) mayFollow(t *ring.Topology) bool {
	return t.Follows(c.topology) && (c.fence == 0 || t.Line >= c.fence) &&
		!c.isRecoveryOfCopies(t)
}

// generationChanged resets the state that belongs to the previous generation.
func (c *Core) generationChanged() {
	c.mark, c.graceEnds = generationMark(c.cfg.Cluster, c.generation()), c.now.Since+followTime
	c.fence = 0
	c.replica.SetRecoveryFence(0) // a stored fence is harmless: it is not above this generation
	for _, m := range c.place.Members {
		c.link(m.ID).told = 0
	}
	c.endProposals()
}

// endProposals ends all pending proposals.
func (c *Core) endProposals() {
	for n := len(c.proposing); n > 0; n = len(c.proposing) {
		c.proposing[n-1].finish(c) // last first, or ending one would start the next
	}
}

// raiseFence makes this node reject topologies of generations below line. Its pending proposals may
// still be chosen without its knowledge, so they end in doubt.
func (c *Core) raiseFence(line uint64, from ring.NodeID, id uint64) {
	c.endProposals()
	c.fence, c.fenceExpires = line, c.now.Since+fenceTimeout
	c.replica.SetRecoveryFence(line)
	c.do(&Work{Kind: WorkPledge, For: forFence, From: from, ID: id, Durability: lsm.Sync})
}

func (c *Core) fenceStored(w *Work) {
	if w.Result.Err == nil && w.Result.Durable && w.Result.Digest == c.fence {
		c.sendPosition(w.From, w.ID)
	}
}

func (c *Core) liftFence() {
	c.fence = 0
	c.replica.SetRecoveryFence(0)
	c.do(&Work{Kind: WorkPledge, For: forNothing})
}

func (c *Core) tickFence() {
	if c.fence != 0 && c.now.Since >= c.fenceExpires {
		c.liftFence()
	}
}

// position returns a message with this node's generation, topology version, disk and fence.
func (c *Core) position(step recoveryStep) recoveryMessage {
	m := recoveryMessage{step: step, fence: c.fence, generation: c.generation(),
		version: c.known.Turn,
		epoch:   c.place.Epoch, disk: c.cfg.Disk}
	if c.startedEmpty {
		m.flags |= recoveryFresh
	}
	if c.stored >= c.place.Epoch {
		m.flags |= recoveryStored
	}
	return m
}

func (c *Core) sendRecovery(to ring.NodeID, id uint64, m *recoveryMessage) {
	c.send(to, ClassRequest, &peerMessage{kind: peerLine, id: id, body: m.appendTo(nil)})
}

// sendPosition responds to a recoveryQuery.
func (c *Core) sendPosition(to ring.NodeID, id uint64) {
	m := c.position(recoveryPosition)
	if to == c.self {
		c.positionReceived(to, id, &m)
		return
	}
	c.sendRecovery(to, id, &m)
}

// sendTopologyAcross sends the current topology to a non-member or a node of another generation, at
// most once per nonMemberPause.
func (c *Core) sendTopologyAcross(to ring.NodeID) {
	if last, wasTold := c.nonMembers[to]; wasTold && c.now.Since < last+nonMemberPause {
		return
	}
	c.nonMembers[to] = c.now.Since
	m := c.position(recoveryPosition)
	m.value = c.encoded
	c.sendRecovery(to, 0, &m)
}

// otherMark handles a message from another generation or another cluster.
func (c *Core) otherMark(from ring.NodeID) {
	if c.generation() > 0 {
		c.sendTopologyAcross(from)
	}
	if c.fence != 0 || c.now.Since < c.graceEnds {
		return // a recovery is in progress
	}
	c.setStanding(from, refusing)
	c.Counts.WrongCluster++
}

// recoveryMessage handles a peerLine message, which may come from any generation.
func (c *Core) recoveryMessage(from ring.NodeID, m *peerMessage) {
	l, err := decodeRecovery(m.body)
	if err == nil && len(l.value) > 0 {
		err = c.hearOf(l.value)
	}
	if l.generation > c.generation() && c.fence == 0 {
		c.setStanding(from, refusing) // this node cannot enter that generation
	}
	switch {
	case err != nil || c.topology == nil:
		c.Counts.Malformed++
	case c.links[from] == nil:
		c.notifyFormerMember(from)
	case l.step == recoveryPosition:
		// Also within one generation: the sender may know no current member, and accepts no other
		// message from a node that it does not know.
		if l.generation < c.generation() ||
			l.generation == c.generation() && l.version < c.known.Turn {
			c.sendTopologyAcross(from)
		}
		c.positionReceived(from, m.id, &l)
	case l.step == recoveryLift:
		if l.fence == c.fence {
			c.liftFence()
		}
	case l.generation == c.generation() && l.fence > l.generation && l.fence >= c.fence:
		c.raiseFence(l.fence, from, m.id)
	case l.generation < c.generation() ||
		l.generation == c.generation() && l.version < c.known.Turn:
		w := c.position(recoveryPosition)
		w.value = c.encoded
		c.sendRecovery(from, m.id, &w)
	default:
		c.sendPosition(from, m.id)
	}
}

// hearOf applies an encoded topology of any generation, if this node may follow it.
func (c *Core) hearOf(value []byte) error {
	v, err := register.DecodeValue(value)
	if err != nil || c.topology == nil {
		return err
	}
	return c.applyTopology(v)
}
