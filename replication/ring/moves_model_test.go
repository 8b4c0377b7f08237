package ring

import (
	"fmt"
	"math/bits"
	"math/rand/v2"
	"slices"
)

// This is a model of one key in a partition whose owners change repeatedly. Each of five nodes has
// its last stored topology, its object, its hints, its incarnation and its dot counter. Schedules
// include delayed, lost and duplicated messages, restarts, strict and sloppy writes with and
// without a context, deletes, strict reads, aborted moves, and nodes that die, leave and rejoin.
// Only the nodes are modelled: topologies come from With and Steer, and quorums from Enough and
// Relieved.
//
// The model reports these violations:
//
//   - "lost": an acknowledged write is missing at the end.
//   - "thin": with three owners, an acknowledged write is at some point on fewer than two nodes.
//   - "stale": a strict read misses a write that was acknowledged or read before it began.
//   - "back": a value that an acknowledged write had replaced is resurrected.
//   - "left over": a node that is not an owner keeps an object.
//   - "stuck": the moves do not finish.

const (
	modelNodes        = 5
	modelIncarnations = 6
	allNodes          = nodeSet(1<<modelNodes - 1)
)

func bit(i int) nodeSet         { return 1 << i }
func has(s nodeSet, i int) bool { return s>>i&1 == 1 }
func size(s nodeSet) int        { return bits.OnesCount8(s) }
func first(s nodeSet) int       { return bits.TrailingZeros8(s) }
func nameOf(i int) NodeID       { return NodeID(rune('A' + i)) }
func numberOf(id NodeID) int    { return int(id[0] - 'A') }

func setOf(ids []NodeID) (s nodeSet) {
	for _, id := range ids {
		s |= bit(numberOf(id))
	}
	return s
}

// object is a clock with siblings. Writes are numbered, and truth is the set of writes that were
// actually merged into the object.
type object struct {
	clock      [modelNodes * modelIncarnations]uint8
	sib, truth uint64
}

func (v *object) isEmpty() bool { return v.clock == [modelNodes * modelIncarnations]uint8{} }

// snapshot is the state of the partition in one topology.
type snapshot struct {
	Ownership
	epoch                uint64
	from, to, left, lost nodeSet
	out                  nodeSet // members that are not Full, and so are not fallback replicas
}

func (s *snapshot) readers() nodeSet { return setOf(s.Readers()) }
func (s *snapshot) writers() nodeSet { return setOf(s.Writers()) }

type modelNode struct {
	up               bool
	at               int // index of the last topology that the node has stored
	o                object
	hints            nodeSet
	incarnation, seq uint8
	forgot           bool    // it has deleted objects, so its next write needs a new incarnation
	covered          nodeSet // sources covered in the partition epoch coveredAt
	coveredAt        uint64
	pulledBy         nodeSet // owners that have streamed from this node since it left
	pulledAt         uint64
	droppedAt        uint64
}

type modelMessage struct {
	from, to, at int // at: index of the sender's topology
	o            object
	owner        int // the owner on whose behalf the recipient stores the object
	op           int // the put that waits for the response, or -1
	ack          bool
	hintFor      int // the target of the hint that is delivered, or -1
	isPage       bool
}

type modelPut struct {
	id, at int
	o      object
	held   []Held
	sloppy bool
	done   bool
}

type modelRead struct {
	at    int
	since uint64
	got   nodeSet
	o     object
	holds []Held
	must  uint64
}

type modelCollect struct {
	by      int
	since   uint64
	round   int
	queried nodeSet
	o       object
}

// choices records the random decisions of a schedule, so that it can be replayed and minimized.
type choices struct {
	c      []byte
	at     int
	rng    *rand.Rand // nil: replay c
	isOver bool
}

func (c *choices) n(k int) int {
	if c.at >= len(c.c) {
		if c.rng == nil {
			c.isOver = true
			return 0
		}
		c.c = append(c.c, byte(c.rng.Uint32()))
	}
	c.at++
	return int(c.c[c.at-1]) % k
}

// scene selects the kinds of events in a schedule.
type scene struct {
	name                                 string
	sloppy, deletes, lose, three, aborts bool
	verbs                                bool // use operator changes instead of arbitrary new owners
}

// mistakes disables protocol rules, which moves_stories_test.go describes.
type mistakes struct {
	twice, careless, oneDuty, unpulled, pulledOnce, forgetful    bool
	sameIncarnation, fullDisk, eager, anyEpoch, sudden, obliging bool
}

type world struct {
	*choices
	scene
	off     mistakes
	topo    *Topology
	hist    []snapshot
	place   *Placement // scratch placement for Enough
	node    [modelNodes]modelNode
	msgs    []modelMessage
	puts    []modelPut
	reads   []modelRead
	collect *modelCollect
	actor   [64]int
	seq     [64]uint8
	saw     [64]uint64
	tomb    uint64
	writes  int
	acked   uint64
	must    uint64 // writes that strict reads must see
	gone    uint64 // writes covered by purged tombstones
	ctx     object
	lostOne bool
	log     func(string, ...any)
	fault   string
}

func (w *world) now() *snapshot               { return &w.hist[len(w.hist)-1] }
func (w *world) known(i int) *snapshot        { return &w.hist[w.node[i].at] }
func (w *world) covers(o *object, x int) bool { return o.clock[w.actor[x]] >= w.seq[x] }

// change makes t the current topology.
func (w *world) change(t *Topology, why string) {
	s := snapshot{Ownership: t.Parts[0], epoch: t.Epoch, lost: allNodes}
	s.from, s.to, s.left = setOf(s.From), setOf(s.To), setOf(s.Left)
	for _, m := range t.Members {
		if m.ID == nonMember {
			continue
		}
		if m.State != Lost {
			s.lost &^= bit(numberOf(m.ID))
		}
		if m.State != Full {
			s.out |= bit(numberOf(m.ID))
		}
	}
	w.topo, w.hist = t, append(w.hist, s)
	w.log("topology %d: %s: %v to %v, left %v, phase %d, lost %v, out %v", len(w.hist)-1, why, s.From,
		s.To, s.Left, s.Phase, nodesOf(s.lost), nodesOf(s.out))
}

// nonMember owns all partitions except the first in scenes without operator changes.
const nonMember NodeID = "Z"

func (w *world) merge(a, b *object) object {
	if a.isEmpty() {
		return *b
	}
	if b.isEmpty() {
		return *a
	}
	m := object{truth: a.truth | b.truth}
	for i := range m.clock {
		m.clock[i] = max(a.clock[i], b.clock[i])
	}
	for x := range w.writes {
		in := uint64(1) << x
		if a.sib&b.sib&in != 0 || a.sib&in != 0 && !w.covers(b, x) || b.sib&in != 0 && !w.covers(a, x) {
			m.sib |= in
		}
	}
	return m
}

// pick returns a random member of a set.
func (w *world) pick(s nodeSet) int {
	if s == 0 {
		return w.n(modelNodes)
	}
	for k := w.n(size(s)); k > 0; k-- {
		s &= s - 1
	}
	return first(s)
}

func (w *world) learn(i, at int) {
	n := &w.node[i]
	if at <= n.at || has(w.hist[at].lost, i) {
		return
	}
	n.at = at
	w.log("%s stores topology %d", nameOf(i), at)
	writers := w.hist[at].writers()
	for k := range w.puts { // running writes switch to the new topology
		if p := &w.puts[k]; p.at == i && !p.done {
			p.held = slices.DeleteFunc(p.held, func(h Held) bool { return !has(writers, numberOf(h.Owner)) })
		}
	}
}

// accepts reports whether node i accepts a request from another node, based on their partition
// epochs. If the sender's epoch is later, node i stores the sender's topology.
func (w *world) accepts(i, from, at int) bool {
	n, sent := &w.node[i], &w.hist[at]
	own := w.known(i)
	if !n.up || sent.Since < own.Since || has(own.lost|sent.lost, i) || has(own.lost, from) {
		return false
	}
	if sent.Since > own.Since {
		w.learn(i, at)
	}
	return true
}

// enough calls Placement.IsQuorum. If strict is set, fallback replicas do not count.
func (w *world) enough(s *snapshot, holds []Held, strict bool) bool {
	if strict {
		holds = slices.DeleteFunc(slices.Clone(holds), func(h Held) bool { return h.Node != h.Owner })
	}
	if w.off.twice {
		for _, list := range [][]NodeID{s.From, s.committedOwners()} {
			var in nodeSet
			for _, h := range holds {
				if slices.Contains(list, h.Owner) {
					in |= bit(numberOf(h.Node))
				}
			}
			if size(in) < majority(list) {
				return false
			}
		}
		return true
	}
	w.place.owners[0], w.place.moves[0] = s.Readers(), &s.Ownership
	_, ok := w.place.IsQuorum(0, Quorum, holds)
	return ok
}

func (w *world) fallbacks(s *snapshot) nodeSet {
	all := allNodes &^ s.writers() &^ s.lost
	if !w.off.sudden {
		all &^= s.out
	}
	return all
}

// view returns the View of the rebalance coordinator.
func (w *world) view() View {
	report := func(part Partition, id NodeID) *modelNode {
		if part != 0 || id == nonMember {
			return nil // not modelled, so the work counts as done
		}
		return &w.node[numberOf(id)]
	}
	return View{
		Alive: func(id NodeID) bool { return id == nonMember || w.node[numberOf(id)].up },
		Down:  func(id NodeID) bool { return id != nonMember && !w.node[numberOf(id)].up },
		Stored: func(id NodeID) uint64 {
			if id == nonMember || w.off.sudden && !w.topo.holds(id) {
				return 1 << 60
			}
			return w.known(numberOf(id)).epoch
		},
		KeepsHints: func(id NodeID) bool { return w.node[numberOf(id)].hints != 0 && !w.off.sudden },
		Votes:      func(NodeID) bool { return false },
		Covered: func(part Partition, who, whom NodeID) bool {
			n := report(part, who)
			return n == nil || isIn(n.covered)(whom) && (n.coveredAt == w.now().Since || w.off.anyEpoch)
		},
		Faulty: func(Partition, NodeID) NodeID { return "" },
		Dropped: func(part Partition, who NodeID) bool {
			n := report(part, who)
			return n == nil || n.droppedAt == w.now().Since
		},
		Bytes: func(Partition) int64 { return 0 },
	}
}

func (w *world) steer() {
	if next, _ := Steer(w.topo, w.view()); next != nil {
		w.change(next, "steps")
	}
}

// try applies a change unless it is rejected.
func (w *world) try(c Change) {
	if next, err := w.topo.With(c); err == nil && next != w.topo {
		w.change(next, fmt.Sprintf("%s %s %s", c.Do, c.Node, c.By))
	}
}

// containsWrite reports whether an object contains the write x, or a write that replaced it.
func (w *world) containsWrite(o *object, x int) bool {
	if (o.sib|w.gone)>>x&1 == 1 {
		return true
	}
	for y := range w.writes {
		if w.saw[y]>>x&1 == 1 && (o.truth|w.gone)>>y&1 == 1 {
			return true
		}
	}
	return false
}

// copies checks that each acknowledged write is on two nodes, or on one after a node was lost.
func (w *world) copies() {
	if !w.three || w.fault != "" {
		return
	}
	for x := range w.writes {
		have := 0
		for i := range w.node {
			if !has(w.now().lost, i) && w.containsWrite(&w.node[i].o, x) {
				have++
			}
		}
		if w.acked>>x&1 == 1 && (have == 0 || have == 1 && !w.lostOne) {
			w.fault = fmt.Sprintf("thin: acknowledged write %d is on %d nodes", x, have)
		}
	}
}
