package replication

import (
	"cmp"
	"encoding/binary"
	"math/rand/v2"
	"slices"
	"time"

	"kvd/replication/ring"
)

// Verdict is the liveness state of a member, as seen by this node.
type Verdict uint8

const (
	Alive   Verdict = iota
	Suspect         // silent for longer than usual
	Down            // confirmed by another member; no requests are sent to it
)

func (v Verdict) String() string { return [...]string{"alive", "suspect", "down"}[v] }

// Membership is the gossip-based failure detector of a node. As in Dynamo, each member increments
// its own heartbeat counter and gossips the counters that it knows to a few peers. Membership only
// computes state; the caller sends the messages.
//
// A member is down if this node has not heard from it and at least one other live member reports
// the same. A broken link between two nodes therefore takes neither out of service, because their
// heartbeats travel through other members. If no other member is reachable, the node decides on its
// own.
type Membership struct {
	// Fixed after newMembership.
	self     int
	interval time.Duration
	rng      *rand.Rand
	alone    bool // verdicts need no confirmation: tests show what it is for

	table   []member       // sorted by ID
	numbers map[uint32]int // into table, by the number of the ID
	next    time.Duration
	stretch float64 // of the own patience: above 1 while this node itself is slow
	quiet   bool    // nothing of this life is told: the incarnation is not decided yet
	empty   bool    // nor is there a row of it then: nothing is stored here
}

// member is a row of the table.
type member struct {
	id          ring.NodeID
	number      uint32 // of the ID
	incarnation uint32
	heartbeat   uint64
	detector    detector
	verdict     Verdict
	told        Verdict               // what was last told of it: see changes
	doubts      map[int]time.Duration // who has reported that it suspects it, and when
}

const (
	gossipFanout = 2
	stretchMax   = 8.0
	doubtLives   = 4 // intervals for which a report counts
)

func newMembership(self ring.NodeID, ids []ring.NodeID, incarnation uint32, interval time.Duration,
	rng *rand.Rand) *Membership {
	m := &Membership{interval: interval, rng: rng, stretch: 1, numbers: make(map[uint32]int)}
	ids = slices.Sorted(slices.Values(ids))
	for i, id := range ids {
		if id == self {
			m.self = i
		}
		m.numbers[id.Number()] = i
		m.table = append(m.table, member{id: id, number: id.Number(),
			detector: detector{mean: interval}})
	}
	m.table[m.self].incarnation = incarnation
	return m
}

func (m *Membership) index(id ring.NodeID) int {
	i, there := slices.BinarySearchFunc(m.table, id, byID)
	if !there {
		return -1
	}
	return i
}

// Verdict returns the liveness state of a member as of the last Tick, Receive or Heard.
func (m *Membership) Verdict(id ring.NodeID) Verdict {
	if i := m.index(id); i >= 0 {
		return m.table[i].verdict
	}
	return Down
}

// opinion is what is thought of a member now and what was before.
type opinion struct {
	id      ring.NodeID
	was, is Verdict
}

// changes returns of whom something else is thought than when it was last called.
func (m *Membership) changes() (all []opinion) {
	for i := range m.table {
		if x := &m.table[i]; x.verdict != x.told {
			all = append(all, opinion{x.id, x.told, x.verdict})
			x.told = x.verdict
		}
	}
	return all
}

// follow takes in who is a member from now on. What is known of those that stay is kept, but for
// what some have reported of others. A node that has left still knows itself.
func (m *Membership) follow(now time.Duration, ids []ring.NodeID) {
	old, self := m.table, m.table[m.self].id
	if !slices.Contains(ids, self) {
		ids = append(slices.Clone(ids), self)
	}
	m.table, m.numbers = nil, make(map[uint32]int)
	for i, id := range slices.Sorted(slices.Values(ids)) {
		at, there := slices.BinarySearchFunc(old, id, byID)
		x := member{id: id, number: id.Number(), detector: detector{mean: m.interval}}
		if there {
			x = old[at]
		} else {
			x.detector.heard(now)
		}
		x.doubts = nil
		if id == self {
			m.self = i
		}
		m.numbers[x.number] = i
		m.table = append(m.table, x)
	}
}

func byID(x member, id ring.NodeID) int { return cmp.Compare(x.id, id) }

// Incarnation returns the incarnation of a member, or 0 if it is unknown.
func (m *Membership) Incarnation(id ring.NodeID) uint32 {
	if i := m.index(id); i >= 0 {
		return m.table[i].incarnation
	}
	return 0
}

// Next returns the time at which Tick must be called next.
func (m *Membership) Next() time.Duration { return m.next }

// Tick increments this node's heartbeat and returns the members to gossip with: a few that are not
// down, and occasionally one that is. When a member has just become suspect, Tick adds further
// members, which respond with their own view of it.
func (m *Membership) Tick(now time.Duration) (to []ring.NodeID) {
	late := now - m.next
	if m.next == 0 {
		late = 0
	}
	m.next = now + m.interval*3/4 + time.Duration(m.rng.Int64N(int64(m.interval/2)))
	m.ownPace(now, late)
	m.table[m.self].heartbeat++
	fresh := m.judge(now)
	var up, down []ring.NodeID
	for i := range m.table {
		switch {
		case i == m.self:
		case m.table[i].verdict == Down:
			down = append(down, m.table[i].id)
		default:
			up = append(up, m.table[i].id)
		}
	}
	fanout := gossipFanout
	if fresh || m.quiet {
		fanout = len(m.table)
	}
	m.rng.Shuffle(len(up), func(i, j int) { up[i], up[j] = up[j], up[i] })
	to = up[:min(fanout, len(up))]
	if len(down) > 0 {
		to = append(to, down[m.rng.IntN(len(down))])
	}
	return to
}

// ownPace makes a node that is late itself more patient with others, for a while (Lifeguard, Dadgar
// et al., 2018). One that was stopped altogether begins to listen anew.
func (m *Membership) ownPace(now, late time.Duration) {
	switch {
	case late > 3*m.interval:
		for i := range m.table {
			m.table[i].detector.skip(now, late)
			clear(m.table[i].doubts)
		}
		m.stretch = min(m.stretch*2, stretchMax)
	case late > m.interval/2:
		m.stretch = min(m.stretch+0.5, stretchMax)
	default:
		m.stretch = max(m.stretch*0.9, 1)
	}
}

// judge looks at everybody. It reports whether somebody has come under suspicion.
func (m *Membership) judge(now time.Duration) (fresh bool) {
	heard := 0 // others that are
	for i := range m.table {
		x := &m.table[i]
		if i == m.self {
			continue
		}
		silent := x.detector.phi(now, m.interval) > phiSuspect*m.stretch
		if silent && x.verdict == Alive {
			x.verdict, fresh = Suspect, true
		}
		if !silent {
			x.verdict = Alive
			heard++
		}
	}
	if heard == len(m.table)-1 {
		return fresh
	}
	for i := range m.table {
		if x := &m.table[i]; x.verdict != Alive {
			x.verdict = Suspect
			if heard == 0 || m.alone || m.confirmed(x, now) {
				x.verdict = Down
			}
		}
	}
	return fresh
}

// confirmed reports whether a suspected member is suspected by somebody else who is heard.
func (m *Membership) confirmed(x *member, now time.Duration) bool {
	for j, at := range x.doubts {
		if j != m.self && m.table[j].verdict == Alive && now-at <= doubtLives*m.interval {
			return true
		}
	}
	return false
}

// allAlive reports whether nobody is suspected.
func (m *Membership) allAlive() bool {
	for i := range m.table {
		if m.table[i].verdict != Alive {
			return false
		}
	}
	return true
}

// Heard records that a message arrived from a member.
func (m *Membership) Heard(now time.Duration, id ring.NodeID) {
	if i := m.index(id); i >= 0 {
		m.table[i].detector.heard(now)
		m.table[i].verdict = Alive
	}
}

// Lived records that a member has had the given incarnation, even if no heartbeat of that
// incarnation was received.
func (m *Membership) Lived(id ring.NodeID, incarnation uint32) {
	m.lived(id.Number(), incarnation)
}

func (m *Membership) lived(number, incarnation uint32) {
	i, member := m.numbers[number]
	if member && i != m.self && incarnation > m.table[i].incarnation {
		m.table[i].incarnation, m.table[i].heartbeat = incarnation, 0
	}
}

// Gossip appends the encoded membership table to dst. Each member takes at most 19 bytes, so that
// 50 members fit in a datagram.
//
//	flags u8 (1: reply with your table) |
//	n × (number u32 | incarnation u32 | heartbeat uvarint | suspect u8)
func (m *Membership) Gossip(dst []byte, wantReply bool) []byte {
	flag := byte(0)
	if wantReply {
		flag = 1
	}
	dst = append(dst, flag)
	for i := range m.table {
		x := &m.table[i]
		r := gossipRow{x.number, x.incarnation, x.heartbeat, x.verdict != Alive}
		if i == m.self && m.quiet {
			if m.empty {
				continue
			}
			r = gossipRow{number: r.number}
		}
		dst = r.appendTo(dst)
	}
	return dst
}

// gossipRowBytes is what a row takes at least.
const gossipRowBytes = 10

// gossipRow is a member as another one sees it.
type gossipRow struct {
	number, incarnation uint32
	heartbeat           uint64
	suspect             bool
}

func (r gossipRow) appendTo(dst []byte) []byte {
	suspect := byte(0)
	if r.suspect {
		suspect = 1
	}
	dst = binary.LittleEndian.AppendUint32(dst, r.number)
	dst = binary.LittleEndian.AppendUint32(dst, r.incarnation)
	dst = binary.AppendUvarint(dst, r.heartbeat)
	return append(dst, suspect)
}

func decodeGossip(b []byte) (rows []gossipRow, wantReply bool, err error) {
	d := decode(b)
	flag := d.Byte()
	if flag > 1 {
		d.Fail("unknown flags")
	}
	rows = make([]gossipRow, 0, len(d.Rest)/gossipRowBytes)
	for len(d.Rest) > 0 {
		r := gossipRow{number: d.Fixed32(), incarnation: d.Fixed32(), heartbeat: d.Uvarint()}
		suspect := d.Byte()
		if suspect > 1 {
			d.Fail("unknown liveness state")
		}
		r.suspect = suspect == 1
		rows = append(rows, r)
	}
	if d.Reason != "" {
		return nil, false, &PeerMessageError{peerGossip, d.Reason}
	}
	return rows, flag == 1, nil
}

// Receive merges the table of another member, keeping the greater incarnation and heartbeat in each
// row. It returns this node's incarnation as the sender knows it, or 0 if the sender knows none.
func (m *Membership) Receive(now time.Duration, from ring.NodeID, rows []gossipRow) (own uint32) {
	sender := m.index(from)
	if sender < 0 {
		return 0
	}
	for _, r := range rows {
		i, member := m.numbers[r.number]
		if !member {
			continue
		}
		if i == m.self {
			own = r.incarnation
			continue
		}
		x := &m.table[i]
		if cmp.Or(cmp.Compare(r.incarnation, x.incarnation),
			cmp.Compare(r.heartbeat, x.heartbeat)) > 0 {
			x.incarnation, x.heartbeat = r.incarnation, r.heartbeat
			x.detector.beat(now, m.interval)
			x.verdict = Alive
		}
		if r.suspect {
			if x.doubts == nil {
				x.doubts = make(map[int]time.Duration)
			}
			x.doubts[sender] = now
		} else {
			delete(x.doubts, sender)
		}
	}
	m.judge(now)
	return own
}
