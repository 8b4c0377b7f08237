package ring

import (
	"math/bits"
	"testing"

	"kvd/cmd/kvprove/testform"
)

// This model explores all interleavings of one write, one later read and one partition move. It
// uses the production functions Enough, Duties and sealed. Nodes and coordinators may lag behind at
// any earlier step of the move. A node accepts requests from its own step or a later one, and
// advances to that step.
//
// The model fails if a read that began after the acknowledgment gets a quorum of responses without
// the write, or if no owner has the write at the end.

// nodeSet is a set of nodes, numbered from 0.
type nodeSet = uint8

func nodesOf(s nodeSet) (ids []NodeID) {
	for ; s != 0; s &= s - 1 {
		ids = append(ids, NodeID(rune('A'+bits.TrailingZeros8(s))))
	}
	return ids
}

func isIn(s nodeSet) func(NodeID) bool {
	return func(id NodeID) bool { return s>>(id[0]-'A')&1 == 1 }
}

// move describes the move of one partition.
type move struct {
	name     string
	old, new nodeSet
	lost     nodeSet // declared dead, but running behind a network partition
	w, r     Level
}

// The steps of a move that a node can have stored.
const (
	stepBefore = iota
	stepCopying
	stepSwitching
	stepDone
)

// moveRules tabulates the functions under test for every set of nodes. Tests weaken the tables.
type moveRules struct {
	enough    [4][64]bool // by step: a write stored on these nodes is acknowledged
	read      [4][64]bool // by step: responses from these nodes complete a read
	covered   [6][64]bool // by node: its duty is done once it has covered these nodes
	sealed    [64]bool    // the move may finish once these nodes have stored Switching
	fenceless bool        // a source need not have stored Copying before it is covered
}

func rulesOf(t *testing.T, m move) *moveRules {
	t.Helper()
	r := &moveRules{}
	six := []Member{{ID: "A"}, {ID: "B"}, {ID: "C"}, {ID: "D"}, {ID: "E"}, {ID: "F"}}
	topo := Bootstrap(mustPlace(t, six, 1), 1, "")
	o := &topo.Parts[0]
	for step := stepBefore; step <= stepDone; step++ {
		switch step {
		case stepDone:
			*o = Ownership{Since: 1, From: nodesOf(m.new)}
		default:
			*o = Ownership{Since: 1, From: nodesOf(m.old), To: nodesOf(m.new), Phase: Planned + Phase(step)}
		}
		place, err := topo.Placement()
		if err != nil {
			t.Fatal(err)
		}
		need, err := m.r.Need(len(place.Owners(0)))
		if err != nil {
			t.Fatal(err)
		}
		for s := range nodeSet(64) {
			var holds []Held
			for _, id := range nodesOf(s) {
				holds = append(holds, Held{id, id})
			}
			_, r.enough[step][s] = place.IsQuorum(0, m.w, holds)
			responded := 0
			for _, id := range place.Owners(0) {
				if isIn(s)(id) {
					responded++
				}
			}
			r.read[step][s] = responded >= need
		}
	}
	*o = Ownership{Since: 1, From: nodesOf(m.old), To: nodesOf(m.new), Phase: Switching}
	for s := range nodeSet(64) {
		r.sealed[s] = o.sealed(isIn(s), isIn(m.lost))
	}
	r.cover(o.Duties(isIn(m.lost)))
	return r
}

func (r *moveRules) cover(duties []Duty) {
	for i := range r.covered {
		for s := range r.covered[i] {
			r.covered[i][s] = true
		}
	}
	for _, d := range duties {
		for s := range nodeSet(64) {
			r.covered[d.Who[0]-'A'][s] = d.IsDone(isIn(s))
		}
	}
}

type moveState struct {
	stored  [6]uint8 // step that each node has stored
	step    uint8    // step that the register has chosen
	holds   nodeSet
	covers  [6]nodeSet
	writeAt uint8 // step that the coordinator of the write knows
	acked   bool
	reading bool
	readAt  uint8
	without nodeSet // nodes that have responded to the read without the write
}

// breaks explores all interleavings. It returns the first invalid state, if any, and the number of
// states visited.
func (m move) breaks(r *moveRules) (*moveState, int) {
	seen := map[moveState]bool{{}: true}
	stack := []moveState{{}}
	push := func(s moveState) {
		if !seen[s] {
			seen[s] = true
			stack = append(stack, s)
		}
	}
	for len(stack) > 0 {
		s := stack[len(stack)-1]
		stack = stack[:len(stack)-1]
		if s.acked && s.step == stepDone && s.holds&m.new == 0 || r.read[s.readAt][s.without] && s.reading {
			return &s, len(seen)
		}
		m.steer(r, s, push)
		m.write(r, s, push)
		m.cover(r, s, push)
		m.read(s, push)
	}
	return nil, len(seen)
}

// steer takes the next step of the move, or lets a node store one.
func (m move) steer(r *moveRules, s moveState, push func(moveState)) {
	due := s.step == stepBefore || s.step == stepCopying
	var stored nodeSet
	for x := range s.stored {
		due = due && (s.step == stepBefore || r.covered[x][s.covers[x]])
		if s.stored[x] >= stepSwitching {
			stored |= 1 << x
		}
		if next := s; s.stored[x] < s.step && m.lost>>x&1 == 0 && (m.old|m.new)>>x&1 == 1 {
			next.stored[x]++
			push(next)
		}
	}
	if due || s.step == stepSwitching && r.sealed[stored] {
		s.step++
		push(s)
	}
}

func (m move) write(r *moveRules, s moveState, push func(moveState)) {
	if s.acked {
		return
	}
	if next := s; s.writeAt < s.step {
		next.writeAt++
		push(next)
	}
	writers := m.old | m.new
	switch s.writeAt {
	case stepBefore:
		writers = m.old
	case stepDone:
		writers = m.new
	}
	for x := range s.stored {
		if (writers&^s.holds)>>x&1 == 1 && s.stored[x] <= s.writeAt {
			next := s
			next.stored[x] = s.writeAt
			next.holds |= 1 << x
			push(next)
		}
	}
	if s.holds != 0 && r.enough[s.writeAt][s.holds] {
		s.acked, s.writeAt = true, 0
		push(s)
	}
}

// cover lets a new owner pull from an old one.
func (m move) cover(r *moveRules, s moveState, push func(moveState)) {
	for who := range s.stored {
		if s.step != stepCopying || m.new>>who&1 == 0 || s.stored[who] < stepCopying {
			continue
		}
		for x := range s.stored {
			if (m.old&^m.lost&^s.covers[who])>>x&1 == 0 || x == who || s.stored[x] < stepCopying && !r.fenceless {
				continue
			}
			next := s
			next.covers[who] |= 1 << x
			if s.holds>>x&1 == 1 {
				next.holds |= 1 << who
			}
			push(next)
		}
	}
}

// read starts the read at any step so far, or lets one more node respond without the write.
func (m move) read(s moveState, push func(moveState)) {
	if s.acked && !s.reading {
		for at := range s.step + 1 {
			next := s
			next.reading, next.readAt = true, at
			push(next)
		}
	}
	readers := m.old
	if s.readAt >= stepSwitching {
		readers = m.new
	}
	for x := range s.stored {
		if s.reading && (readers&^s.without&^s.holds)>>x&1 == 1 && s.stored[x] <= s.readAt {
			next := s
			next.stored[x] = s.readAt
			next.without |= 1 << x
			push(next)
		}
	}
}

var (
	exchange     = move{name: "D for A of ABC", old: 0b0111, new: 0b1110}
	exchangeLost = move{name: "D for A of ABC, which is lost", old: 0b0111, new: 0b1110, lost: 1}
	growTo3      = move{name: "1 to 3", old: 0b001, new: 0b111}
)

func TestMoveModel(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	if testing.Short() {
		t.Skip("too long for -short")
	}
	for _, m := range []move{
		exchange, exchangeLost, growTo3,
		{name: "1 to 2", old: 0b01, new: 0b11},
		{name: "2 to 3", old: 0b011, new: 0b111},
		{name: "3 to 2", old: 0b111, new: 0b110},
		{name: "3 to 1", old: 0b111, new: 0b100},
		{name: "1 for 1", old: 0b01, new: 0b10},
		{name: "1 of 2", old: 0b011, new: 0b110},
	} {
		for _, levels := range [][2]Level{{Quorum, Quorum}, {All, One}, {One, All}} {
			m.w, m.r = levels[0], levels[1]
			if m.lost != 0 && m.w != Quorum {
				continue // a write that only a dead node has is lost by design
			}
			bad, states := m.breaks(rulesOf(t, m))
			if t.Logf("%s, W=%v R=%v: %d states", m.name, m.w, m.r, states); bad != nil {
				t.Errorf("%s, W=%v R=%v: %+v", m.name, m.w, m.r, *bad)
			}
		}
	}
}

// Every rule of a move is necessary: the model fails if any one of them is disabled.
func TestMoveModelRulesAreNecessary(t *testing.T) {
	testform.Slow(t)
	allOne := exchange
	allOne.w, allOne.r = All, One
	for _, c := range []struct {
		rule   string
		m      move
		weaken func(r *moveRules, o *Ownership, lost func(NodeID) bool)
	}{
		{"writes count in both lists", exchange, func(r *moveRules, _ *Ownership, _ func(NodeID) bool) {
			r.enough[stepCopying], r.enough[stepSwitching] = r.enough[stepBefore], r.enough[stepBefore]
		}},
		{"who is covered has stored it", exchange, func(r *moveRules, _ *Ownership, _ func(NodeID) bool) {
			r.fenceless = true
		}},
		{"who leaves has stored the switch", allOne, func(r *moveRules, o *Ownership, lost func(NodeID) bool) {
			for s := range nodeSet(64) {
				r.sealed[s] = majorityOf(o.From, isIn(s), lost)
			}
		}},
		{"a majority has stored it", growTo3, func(r *moveRules, o *Ownership, lost func(NodeID) bool) {
			for s := range nodeSet(64) {
				r.sealed[s] = atLeast(without(o.From, o.To), isIn(s), len(without(o.From, o.To)))
			}
		}},
		{"who leaves is covered", exchange, func(r *moveRules, o *Ownership, lost func(NodeID) bool) {
			r.cover([]Duty{{Who: "D", Others: o.From, MinOthers: 2}})
		}},
		{"a majority is covered", exchangeLost, func(r *moveRules, o *Ownership, lost func(NodeID) bool) {
			r.cover([]Duty{{Who: "D"}})
		}},
	} {
		r, lost := rulesOf(t, c.m), isIn(c.m.lost)
		c.weaken(r, &Ownership{From: nodesOf(c.m.old), To: nodesOf(c.m.new)}, lost)
		if bad, _ := c.m.breaks(r); bad == nil {
			t.Errorf("%s: all is well without this rule", c.rule)
		}
	}
}
