package replication

import (
	"encoding/binary"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/register"
	"kvd/replication/ring"
)

// When most voters of the register are lost, nothing about the members can change any more, until
// an operator has the others begin another line of topologies: ring.Topology.Recover. recovery.go
// makes the first one. Here is how nodes get from line to line.
//
// The head of each message bears the line, so two placements of different lines never meet. Who was
// given up and lives on in the line before is a stranger to the present one.
//
// Nobody else may learn anything of the old line that the other one does not begin from. So each
// member pledges itself first: it takes in nothing more of its line and votes for nothing, and
// says what it knows. The pledge is durable. It ends when the node goes over to the other line;
// when a later recovery asks for its own; when whoever asked for it gives up; or after fenceTimeout
// without news, for that node may have crashed. Then the old line goes on if enough of its voters
// are back.
//
// Should the other line have begun all the same, any member of it tells all others that it hears
// of. They go over to it late. One that has followed the old line further meanwhile cannot: it
// stays behind, refuses clients, and can come back with an empty disk only.

// lines is the part of a Core that is about them.
type lines struct {
	mark         uint64        // of this cluster and line, in the head of messages
	fence        uint64        // the least line that this node may go over to; 0: it is not pledged
	fenceExpires time.Duration // unless something happens before
	graceEnds    time.Duration // until then nodes of the line before are about to follow
}

const (
	fenceTimeout   = time.Minute
	followTime     = 5 * time.Second
	nonMemberPause = time.Second // between two topologies that are sent to such a node
)

// generationMark is how messages name a cluster and its line. That of the first line is the
// cluster's.
func generationMark(cluster, line uint64) uint64 {
	if line == 0 {
		return cluster
	}
	b := binary.LittleEndian.AppendUint64(nil, cluster)
	return ring.KeyHash(binary.LittleEndian.AppendUint64(b, line))
}

// generation returns the number of the line that this node is in.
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
	// One that cannot be read is told of when this node is to vote.
	if votes, err := replica.LoadVotes(c.replica.Store(), c.cfg.Disk); err == nil {
		c.steering.voted = votes.Value.Turn
	}
}

// mayFollow reports whether this node may go on with a topology.
func (c *Core) mayFollow(t *ring.Topology) bool {
	return t.Follows(c.topology) && (c.fence == 0 || t.Line >= c.fence) &&
		!c.isRecoveryOfCopies(t)
}

// generationChanged follows from the first topology of another line.
func (c *Core) generationChanged() {
	c.mark, c.graceEnds = generationMark(c.cfg.Cluster, c.generation()), c.now.Since+followTime
	c.fence = 0
	c.replica.SetRecoveryFence(0) // the store may keep it: it is for no line after this
	for _, m := range c.place.Members {
		c.link(m.ID).told = 0
	}
	c.endProposals()
}

// endProposals gives up the changes of the register that are on their way.
func (c *Core) endProposals() {
	for n := len(c.proposing); n > 0; n = len(c.proposing) {
		c.proposing[n-1].finish(c) // the first would have the next one begin
	}
}

// raiseFence has this node take in nothing of a line before another one. Changes that it has on
// their way may be made after that, without its knowing: they end in doubt.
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

// position says where this node is.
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

// sendPosition answers a question.
func (c *Core) sendPosition(to ring.NodeID, id uint64) {
	m := c.position(recoveryPosition)
	if to == c.self {
		c.positionReceived(to, id, &m)
		return
	}
	c.sendRecovery(to, id, &m)
}

// sendTopologyAcross sends the topology in force to a node that is in another line, or no member.
func (c *Core) sendTopologyAcross(to ring.NodeID) {
	if last, wasTold := c.nonMembers[to]; wasTold && c.now.Since < last+nonMemberPause {
		return
	}
	c.nonMembers[to] = c.now.Since
	m := c.position(recoveryPosition)
	m.value = c.encoded
	c.sendRecovery(to, 0, &m)
}

// otherMark is for a message of another line, or of another cluster.
func (c *Core) otherMark(from ring.NodeID) {
	if c.generation() > 0 {
		c.sendTopologyAcross(from)
	}
	if c.fence != 0 || c.now.Since < c.graceEnds {
		return // one of the two is about to follow
	}
	c.setStanding(from, refusing)
	c.Counts.WrongCluster++
}

// recoveryMessage takes in what a node of any line tells or asks.
func (c *Core) recoveryMessage(from ring.NodeID, m *peerMessage) {
	l, err := decodeRecovery(m.body)
	if err == nil && len(l.value) > 0 {
		err = c.hearOf(l.value)
	}
	if l.generation > c.generation() && c.fence == 0 {
		c.setStanding(from, refusing) // there is no way to that line
	}
	switch {
	case err != nil || c.topology == nil:
		c.Counts.Malformed++
	case c.links[from] == nil:
		c.notifyFormerMember(from)
	case l.step == recoveryPosition:
		// Of the same line, too: it may know nobody any more who is still a member, and takes
		// nothing else from a stranger.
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

// hearOf takes in the topology of another node, of whatever line.
func (c *Core) hearOf(value []byte) error {
	v, err := register.DecodeValue(value)
	if err != nil || c.topology == nil {
		return err
	}
	return c.applyTopology(v)
}
