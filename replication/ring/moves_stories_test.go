package ring

import (
	"fmt"
	"math/rand/v2"
	"testing"
)

// Scripted schedules for the model in moves_model_test.go. Each passes with all rules, and fails if
// one particular rule is disabled.

// broadcastTopology makes all nodes store the current topology.
func (w *world) broadcastTopology() {
	for i := range w.node {
		w.learn(i, len(w.hist)-1)
	}
}

func (w *world) steps(n int) {
	for range n {
		w.steer()
		w.broadcastTopology()
	}
}

// planTo plans a move to the given owners. begin also starts it.
func (w *world) planTo(to ...NodeID) {
	next, s := w.topo.next(), w.now()
	next.Parts[0] = Ownership{Since: next.Epoch, From: s.From, To: to, Phase: Planned, Left: s.Left}
	w.change(next, "planned")
	w.broadcastTopology()
}

func (w *world) begin(to ...NodeID) {
	w.planTo(to...)
	w.steps(1)
}

func (w *world) abortMove() {
	w.try(Change{Do: Abort})
	w.broadcastTopology()
}

func (w *world) pulls(who, whom NodeID) {
	w.pull(numberOf(who), numberOf(whom))
	w.deliver(len(w.msgs) - 1)
}

// write starts a write without a context at a node.
func (w *world) write(at NodeID, sloppy, del bool) { w.startWrite(numberOf(at), sloppy, true, del) }

func (w *world) drops(id NodeID) { w.drop(numberOf(id)) }

// give delivers the last write to an owner, and leaves the response in flight.
func (w *world) give(to NodeID) {
	k, i := len(w.puts)-1, numberOf(to)
	w.send(modelMessage{from: w.puts[k].at, to: i, o: w.puts[k].o, owner: i, op: k, hintFor: -1})
	w.deliver(len(w.msgs) - 1)
}

// given is like give, but also delivers the responses, and acknowledges the write if it has a
// quorum.
func (w *world) given(to ...NodeID) {
	for _, id := range to {
		w.give(id)
		w.deliver(len(w.msgs) - 1)
	}
	w.advancePut(len(w.puts) - 1)
}

func (w *world) handsOver(id NodeID) {
	for range 8 {
		w.handoff(numberOf(id))
		for len(w.msgs) > 0 {
			w.deliver(0)
		}
	}
}

// isReadable checks that no majority of the owners lacks a write that a strict read must see.
func (w *world) isReadable() {
	for x := range w.writes {
		lacks := filter(w.now().Readers(), func(id NodeID) bool { return !w.containsWrite(&w.node[numberOf(id)].o, x) })
		if w.must>>x&1 == 1 && len(lacks) >= majority(w.now().Readers()) {
			w.fault = fmt.Sprintf("stale: %v lack write %d", lacks, x)
		}
	}
}

var stories = []struct {
	rule  string
	off   mistakes
	fault string
	tell  func(w *world)
}{
	{"an owner counts once in a list", mistakes{twice: true}, "thin", func(w *world) {
		w.write("D", true, false) // D is the fallback replica for A, which is only slow
		w.given("A")
		w.handsOver("D")
	}},
	{"dropping spares what is owed to others", mistakes{careless: true}, "thin", func(w *world) {
		w.begin("A", "B", "D")
		w.abortMove()
		w.pulls("A", "D")
		w.pulls("B", "D")
		w.write("D", true, false) // D is the fallback replica for A
		w.given("B")
		w.drops("D")
	}},
	{"a hint for who left becomes one for each owner", mistakes{oneDuty: true}, "thin", func(w *world) {
		w.write("D", true, false)
		w.given("B")
		w.begin("B", "C", "E")
		w.pulls("E", "A")
		w.pulls("E", "C")
		w.steps(2)
		w.handsOver("D") // only to B, which already has the write
	}},
	{"owners pull before anything is dropped", mistakes{unpulled: true}, "thin", lateResponse},
	{"and not one, but a majority of them", mistakes{pulledOnce: true}, "thin", lateResponse},
	{"a newcomer that hands over its last hint keeps the object", mistakes{forgetful: true}, "stale", func(w *world) {
		w.write("E", true, false) // E is the fallback replica for A, and then replaces it
		w.begin("B", "C", "E")
		w.pulls("E", "A")
		w.pulls("E", "B")
		w.write("B", false, false)
		w.given("A", "E")
		w.handoff(numberOf("E"))
		w.deliver(0)
		w.steps(1)
	}},
	{"who drops a partition begins a new life for it", mistakes{sameIncarnation: true}, "lost", func(w *world) {
		w.write("C", false, false)
		w.given("A", "B")
		w.begin("A", "B", "D")
		w.pulls("D", "C")
		w.pulls("D", "A")
		w.steps(2)
		w.pulls("A", "C")
		w.pulls("B", "C")
		w.drops("C")
		w.steps(1)
		w.write("C", true, false) // C is a fallback replica, and has no trace of the first write
		w.handsOver("C")
		w.settle()
	}},
	{"who was given up comes back with an empty disk", mistakes{fullDisk: true}, "left over", func(w *world) {
		w.write("A", false, false)
		w.given("B", "C")
		w.scene.lose = true
		w.lose() // A
		w.begin("B", "C", "D")
		w.pulls("D", "B")
		w.pulls("D", "C")
		w.steps(3)
		w.rejoin()
		w.settle()
	}},
	{"tombstones wait until all who left have dropped the partition", mistakes{eager: true}, "back", func(w *world) {
		w.begin("A", "B", "D")
		w.write("A", false, false)
		w.given("B", "C", "D")
		w.abortMove() // D still has the write
		w.write("A", false, true)
		w.given("B", "C")
		w.planTo("A", "B", "D")
		w.choices = &choices{rng: rand.New(rand.NewPCG(1, 1))}
		for range 100 {
			w.collects()
		}
		w.settle()
	}},
	{"a step goes by reports of this move", mistakes{anyEpoch: true}, "stale", func(w *world) {
		w.begin("B", "C", "D")
		w.pulls("D", "A")
		w.pulls("D", "B")
		w.abortMove()
		w.pulls("A", "D")
		w.pulls("B", "D")
		w.drops("D")
		w.steps(1)
		w.write("A", false, false)
		w.given("B")
		w.begin("B", "C", "D")
		w.steps(1)
	}},
	{"who leaves the cluster knows it, and keeps no hint", mistakes{sudden: true}, "thin", func(w *world) {
		next := w.topo.next()
		next.Members[numberOf("D")].State = Leaving
		w.change(next, "D leaves")
		w.write("D", true, false) // D is the fallback replica for A, unaware that it is leaving
		w.given("B")
		w.steer()
	}},
	{"who knows that it leaves takes nothing for others", mistakes{obliging: true}, "thin", func(w *world) {
		next := w.topo.next()
		next.Members[numberOf("D")].State = Leaving
		w.change(next, "D leaves")
		w.learn(numberOf("D"), 1)
		w.steer()                 // D is removed
		w.write("B", true, false) // B has not learned of the removal
		k := w.puts[0]
		w.send(modelMessage{from: k.at, to: numberOf("D"), o: k.o, owner: numberOf("A"), hintFor: -1})
		for len(w.msgs) > 0 {
			w.deliver(0)
		}
		w.advancePut(0)
	}},
}

// In lateResponse, D is replacing C and stores a write, but its response is delayed. The move is
// aborted and repeated, and D streams from B and C. Then the response arrives.
func lateResponse(w *world) {
	w.begin("A", "B", "D")
	w.write("A", false, false)
	w.give("D")
	late := w.msgs[0]
	w.msgs = nil
	w.abortMove()
	if !w.off.unpulled {
		w.pulls("A", "D")
	}
	if !w.off.unpulled && !w.off.pulledOnce {
		w.pulls("B", "D")
	}
	w.drops("D")
	w.steps(1)
	w.begin("A", "B", "D")
	w.pulls("D", "B")
	w.pulls("D", "C")
	w.steps(2)
	w.msgs = []modelMessage{late}
	w.deliver(0)
	w.advancePut(0)
}

func TestMoveScenarios(t *testing.T) {
	for _, s := range stories {
		for _, off := range []mistakes{{}, s.off} {
			var log []string
			w := newWorld(&choices{}, scene{sloppy: true, three: true}, off, 0b111, func(f string, args ...any) {
				log = append(log, fmt.Sprintf(f, args...))
			})
			s.tell(w)
			if w.fault == "" {
				w.copies()
				w.isReadable()
			}
			want := ""
			if off != (mistakes{}) {
				want = s.fault
			}
			if faultKind(w.fault) != want {
				t.Errorf("%s: %+v: %q, want %q\n%s", s.rule, off, w.fault, want, log)
			}
		}
	}
}
