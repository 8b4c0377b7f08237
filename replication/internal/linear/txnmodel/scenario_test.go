package txnmodel

import (
	"math/rand/v2"
	"testing"
)

const k, j = 0, 1 // the keys of the scenarios

// electWith replaces the leader by one that reaches only the given acceptors.
func (w *world) electWith(acceptors ...int) {
	w.crashLeaders(0)
	w.reachable, w.loses = acceptors, nil
	w.elect()
}

// call sends a request that uses the keys of writes, and runs the leader until it is idle or stuck.
func (w *world) call(writes map[int]value) {
	w.now++
	defer func() { w.now++ }()
	r := &request{begin: w.now, writes: state{unchanged, unchanged, unchanged}}
	for key, v := range writes {
		r.uses[key], r.writes[key] = true, v
	}
	w.history = append(w.history, r)
	l := w.leaders[0]
	w.spawn(l, func(t *task) { l.serve(t, []*request{r}) })
	for i := 0; i < 300 && w.runTask(); i++ {
	}
}

// commitOnlyAt makes the commit record reach one acceptor only.
func (w *world) commitOnlyAt(acceptor int) {
	w.loses = func(i, key int) bool { return key == commitKey && i != acceptor }
}

// scenarios cover orders of events that random schedules rarely produce. Each reports whether its
// history is serializable.
var scenarios = map[rule]func(w *world) bool{
	// A write to k overtakes a transaction that checked k, and that commits two rounds later.
	lockReads: func(w *world) bool {
		w.electWith(0, 1, 2)
		w.call(map[int]value{j: absent, 2: 2})
		w.commitOnlyAt(0)
		w.call(map[int]value{k: unchanged, j: 4})
		w.reachable = []int{1, 2}
		w.call(map[int]value{k: 6})
		w.call(map[int]value{j: unchanged})
		w.electWith(0, 1)
		return isSerializable(append(w.history, w.readAll()))
	},
	// The write to k is from an earlier round, and it takes effect when a read finds it.
	fenceCleared: func(w *world) bool {
		w.electWith(0, 1)
		w.call(map[int]value{j: absent, 2: absent})
		w.loses = func(i, key int) bool { return key == k && i != 0 }
		w.call(map[int]value{k: 2})
		w.electWith(1, 2)
		w.call(map[int]value{j: absent, 2: absent})
		w.commitOnlyAt(2)
		w.call(map[int]value{k: unchanged, j: 4})
		w.electWith(0, 1)
		w.call(map[int]value{k: unchanged})
		w.call(map[int]value{j: unchanged})
		w.electWith(1, 2)
		return isSerializable(append(w.history, w.readAll()))
	},
	pauseClears: clearDuringBackup,
	pauseAll:    clearDuringBackup,
	// The pause ends after two checkpoints, and the third has half of a later transaction.
	verifyPause: func(w *world) bool {
		for w.backup.steps < 2*numAcceptors-1 {
			w.backup.step(w)
		}
		last := w.backup.order[numAcceptors-1]
		w.backup.resume(w)
		w.backup.interrupt(w)
		w.electWith(0, 1, 2)
		w.loses = func(i, key int) bool { return i == last && key != k || i == (last+1)%numAcceptors && key == k }
		w.call(map[int]value{k: 2, j: 4})
		for !w.backup.isComplete() {
			w.backup.step(w)
		}
		w.loses = nil
		return isSerializable(w.backup.restore(w))
	},
}

// clearDuringBackup applies a transaction after two checkpoints. The third has one of its two writes.
func clearDuringBackup(w *world) bool {
	w.electWith(0, 1, 2)
	w.loses = func(_, key int) bool { return key != commitKey }
	w.call(map[int]value{k: 2, j: 4})
	for w.backup.order = []int{1, 2, 0}; w.backup.steps < 2*numAcceptors-1; {
		w.backup.step(w)
	}
	w.loses = func(i, key int) bool { return i == 0 && key == j || i == 2 && key != j }
	w.call(map[int]value{2: unchanged})
	for !w.backup.isComplete() {
		w.backup.step(w)
	}
	w.loses = nil
	return isSerializable(w.backup.restore(w))
}

func TestScenariosNeedTheirRules(t *testing.T) {
	for needed, scenario := range scenarios {
		for _, without := range []rule{"", needed} {
			w := &world{rng: rand.New(rand.NewPCG(1, 0)), without: without, now: 1, counts: map[string]int{}}
			if got, want := scenario(w), without == ""; got != want {
				t.Errorf("%s: serializable is %v, want %v", needed, got, want)
			}
		}
	}
}
