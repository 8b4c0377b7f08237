package replication

import (
	"time"

	"kvd/replication/internal/dynamo/gossip"
)

// Membership is the gossip-based failure detector of a node. Each [Core] has its own; this type
// only keeps the released API of the package.
type Membership gossip.Membership

func (m *Membership) table() *gossip.Membership { return (*gossip.Membership)(m) }

// Verdict returns the liveness state of a member.
func (m *Membership) Verdict(id NodeID) Verdict { return m.table().Verdict(id) }

// Incarnation returns the latest known incarnation of a member.
func (m *Membership) Incarnation(id NodeID) uint32 { return m.table().Incarnation(id) }

// Lived records that a member has had an incarnation.
func (m *Membership) Lived(id NodeID, incarnation uint32) { m.table().Lived(id, incarnation) }

// Heard records that a message from a member has arrived.
func (m *Membership) Heard(now time.Duration, id NodeID) { m.table().Heard(now, id) }

// Next returns the time of the next Tick.
func (m *Membership) Next() time.Duration { return m.table().Next() }

// Tick updates the liveness states, and returns the members to gossip with.
func (m *Membership) Tick(now time.Duration) (to []NodeID) { return m.table().Tick(now) }

// Receive merges the table of another member. It returns this node's incarnation as the sender
// knows it, or 0.
func (m *Membership) Receive(now time.Duration, from NodeID, rows []gossip.Row) (own uint32) {
	return m.table().Receive(now, from, rows)
}

// Gossip appends the body of a gossip message to dst.
func (m *Membership) Gossip(dst []byte, wantReply bool) []byte {
	return m.table().Gossip(dst, wantReply)
}
