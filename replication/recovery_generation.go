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
// when a later recovery asks for its own; when whoever asked for it gives up; or after pledgeTime
// without news, for that node may have crashed. Then the old line goes on if enough of its voters
// are back.
//
// Should the other line have begun all the same, any member of it tells all others that it hears
// of. They go over to it late. One that has followed the old line further meanwhile cannot: it
// stays behind, refuses clients, and can come back with an empty disk only.

// lines is the part of a Core that is about them.
type lines struct {
	mark       uint64        // of this cluster and line, in the head of messages
	pledge     uint64        // the least line that this node may go over to; 0: it is not pledged
	pledgeEnds time.Duration // unless something happens before
	others     time.Duration // until then nodes of the line before are about to follow
}

const (
	pledgeTime = time.Minute
	followTime = 5 * time.Second
	linePause  = time.Second // between two topologies that are sent to such a node
)

// lineMark is how messages name a cluster and its line. That of the first line is the cluster's.
func lineMark(cluster, line uint64) uint64 {
	if line == 0 {
		return cluster
	}
	b := binary.LittleEndian.AppendUint64(nil, cluster)
	return ring.KeyHash(binary.LittleEndian.AppendUint64(b, line))
}

// line returns the number of the line that this node is in.
func (c *Core) line() uint64 {
	if c.topology == nil {
		return 0
	}
	return c.topology.Line
}

func (c *Core) initLine() {
	c.mark = lineMark(c.cfg.Cluster, c.line())
	c.replica.InitGeneration(c.line())
	if p := c.replica.RecoveryFence(); p > c.line() {
		c.pledge, c.pledgeEnds = p, pledgeTime
	}
	// One that cannot be read is told of when this node is to vote.
	if votes, err := replica.LoadVotes(c.replica.Store(), c.cfg.Disk); err == nil {
		c.steering.voted = votes.Value.Turn
	}
}

// mayFollow reports whether this node may go on with a topology.
func (c *Core) mayFollow(t *ring.Topology) bool {
	return t.Follows(c.topology) && (c.pledge == 0 || t.Line >= c.pledge) &&
		!c.isRecoveryOfCopies(t)
}

// begunLine follows from the first topology of another line.
func (c *Core) begunLine() {
	c.mark, c.others = lineMark(c.cfg.Cluster, c.line()), c.now.Since+followTime
	c.pledge = 0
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

// pledgeTo has this node take in nothing of a line before another one. Changes that it has on their
// way may be made after that, without its knowing: they end in doubt.
func (c *Core) pledgeTo(line uint64, from ring.NodeID, id uint64) {
	c.endProposals()
	c.pledge, c.pledgeEnds = line, c.now.Since+pledgeTime
	c.replica.SetRecoveryFence(line)
	c.do(&Work{Kind: WorkPledge, For: forPledge, From: from, ID: id, Durability: lsm.Sync})
}

func (c *Core) pledged(w *Work) {
	if w.Result.Err == nil && w.Result.Durable && w.Result.Digest == c.pledge {
		c.tellWhere(w.From, w.ID)
	}
}

func (c *Core) endPledge() {
	c.pledge = 0
	c.replica.SetRecoveryFence(0)
	c.do(&Work{Kind: WorkPledge, For: forNothing})
}

func (c *Core) tickLine() {
	if c.pledge != 0 && c.now.Since >= c.pledgeEnds {
		c.endPledge()
	}
}

// where says where this node is.
func (c *Core) where(step lineStep) lineMessage {
	m := lineMessage{step: step, pledge: c.pledge, line: c.line(), turn: c.known.Turn,
		epoch: c.place.Epoch, disk: c.cfg.Disk}
	if c.startedEmpty {
		m.flags |= lineFresh
	}
	if c.stored >= c.place.Epoch {
		m.flags |= lineStored
	}
	return m
}

func (c *Core) sendLine(to ring.NodeID, id uint64, m *lineMessage) {
	c.send(to, ClassRequest, &peerMessage{kind: peerLine, id: id, body: m.appendTo(nil)})
}

// tellWhere answers a question.
func (c *Core) tellWhere(to ring.NodeID, id uint64) {
	m := c.where(lineTell)
	if to == c.self {
		c.whereCame(to, id, &m)
		return
	}
	c.sendLine(to, id, &m)
}

// tellLine sends the topology in force to a node that is in another line, or no member.
func (c *Core) tellLine(to ring.NodeID) {
	if last, wasTold := c.strangers[to]; wasTold && c.now.Since < last+linePause {
		return
	}
	c.strangers[to] = c.now.Since
	m := c.where(lineTell)
	m.value = c.encoded
	c.sendLine(to, 0, &m)
}

// otherMark is for a message of another line, or of another cluster.
func (c *Core) otherMark(from ring.NodeID) {
	if c.line() > 0 {
		c.tellLine(from)
	}
	if c.pledge != 0 || c.now.Since < c.others {
		return // one of the two is about to follow
	}
	c.stands(from, refusing)
	c.Counts.WrongCluster++
}

// lineMessage takes in what a node of any line tells or asks.
func (c *Core) lineMessage(from ring.NodeID, m *peerMessage) {
	l, err := decodeLine(m.body)
	if err == nil && len(l.value) > 0 {
		err = c.hearOf(l.value)
	}
	if l.line > c.line() && c.pledge == 0 {
		c.stands(from, refusing) // there is no way to that line
	}
	switch {
	case err != nil || c.topology == nil:
		c.Counts.Malformed++
	case c.links[from] == nil:
		c.notifyFormerMember(from)
	case l.step == lineTell:
		// Of the same line, too: it may know nobody any more who is still a member, and takes
		// nothing else from a stranger.
		if l.line < c.line() || l.line == c.line() && l.turn < c.known.Turn {
			c.tellLine(from)
		}
		c.whereCame(from, m.id, &l)
	case l.step == lineEnd:
		if l.pledge == c.pledge {
			c.endPledge()
		}
	case l.line == c.line() && l.pledge > l.line && l.pledge >= c.pledge:
		c.pledgeTo(l.pledge, from, m.id)
	case l.line < c.line() || l.line == c.line() && l.turn < c.known.Turn:
		w := c.where(lineTell)
		w.value = c.encoded
		c.sendLine(from, m.id, &w)
	default:
		c.tellWhere(from, m.id)
	}
}

// hearOf takes in the topology of another node, of whatever line.
func (c *Core) hearOf(value []byte) error {
	v, err := register.DecodeValue(value)
	if err != nil || c.topology == nil {
		return err
	}
	return c.adopt(v)
}
