package overwrite

import (
	"math/bits"
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/version"
)

// The model has one key on three or five replicas with wrong clocks. Writes with and without a context begin at any
// node. Messages and repairs arrive in any order, or never.

const (
	erased    = "two writes have erased each other"
	overtaken = "a write has replaced one that has seen it"
	survived  = "an acknowledged value has survived a later write"
)

// comparer is Compare, or a seeded mistake.
type comparer func(write, stored version.Object, p version.Policy) Finding

type world struct {
	rng      *rand.Rand
	compare  comparer
	policy   version.Policy
	stored   []version.Object
	skew     []int
	now      int
	inFlight []func()
	writes   []*write
	found    map[string]bool
}

type write struct {
	node, began, returned int
	isBlind               bool
	context               version.Clock
	newest                version.Stamp // in the context
	first                 version.Object
	round                 int
	// wasOvertaken means that a replica had seen it replaced or discarded before its own message arrived.
	wasOvertaken bool
}

func (w *world) majority() int { return len(w.stored)/2 + 1 }

func (w *world) send(deliver func()) { w.inFlight = append(w.inFlight, deliver) }

func (w *world) merge(n int, o version.Object) { w.stored[n] = version.Merge(w.stored[n], o, w.policy) }

// read merges the replicas whose bits are set.
func (w *world) read(nodes uint) (o version.Object) {
	for n := range w.stored {
		if nodes>>n&1 != 0 {
			o = version.Merge(o, w.stored[n], w.policy)
		}
	}
	return o
}

func (w *world) update(x *write, seen version.Clock, stamp version.Stamp) version.Object {
	s := version.Sibling{Dot: version.Dot{Actor: version.Actor(x.node + 1), Seq: uint64(w.now)}, Stamp: stamp,
		Value: []byte{byte(slices.Index(w.writes, x))}}
	w.stored[x.node] = w.stored[x.node].Update(seen, s, w.policy)
	return w.stored[x.node]
}

func (w *world) begin() {
	x := &write{node: w.rng.IntN(len(w.stored)), began: w.now, isBlind: w.rng.IntN(3) > 0}
	w.writes = append(w.writes, x)
	seen := w.stored[x.node]
	if !x.isBlind {
		seen = w.read(uint(w.rng.IntN(1 << len(w.stored))))
	}
	stamp := max(version.Stamp(10*(w.now+w.skew[x.node])), seen.MaxStamp()+MinStep,
		w.stored[x.node].MaxStamp()+MinStep)
	x.context, x.newest, x.first = seen.Clock, seen.MaxStamp(), w.update(x, seen.Clock, stamp)
	w.replicate(x, x.first)
}

// replicate runs one round of x. It continues once a majority has responded.
func (w *world) replicate(x *write, o version.Object) {
	x.round++
	round, responses, all := x.round, 1, Finding{}
	for n := range w.stored {
		if n == x.node {
			continue
		}
		w.send(func() {
			var f Finding
			if x.isBlind && round == 1 {
				f = w.compare(o, w.stored[n], w.policy)
				x.wasOvertaken = x.wasOvertaken || isReplaced(Value(o).Dot, w.stored[n])
			}
			w.merge(n, o)
			w.send(func() {
				all = all.Merge(f)
				if responses++; responses == w.majority() {
					w.endRound(x, all)
				}
			})
		})
	}
}

func (w *world) endRound(x *write, f Finding) {
	seen, stamp := Repeat(x.first, f)
	switch {
	case f.IsEmpty():
		x.returned = w.now
		w.checkReplaced(x)
	case f.NeedsNewDot() && MustYield(x.first, w.stored[x.node], stamp):
		w.checkNotOvertaking(x, f.Earlier)
		w.stored[x.node] = Yield(w.stored[x.node], seen, w.policy)
		w.replicate(x, w.stored[x.node])
	case f.NeedsNewDot():
		w.checkNotOvertaking(x, seen)
		w.checkNotOutranking(x, f, stamp)
		w.replicate(x, w.update(x, seen, stamp))
	default:
		o := Extend(x.first, f)
		w.checkNotOvertaking(x, o.Clock)
		w.merge(x.node, o)
		w.replicate(x, o)
	}
}

func (w *world) checkNotOvertaking(x *write, seen version.Clock) {
	for _, y := range w.writes {
		if y != x && y.context.Covers(Value(x.first).Dot) && seen.Covers(Value(y.first).Dot) {
			w.found[overtaken] = true
		}
	}
}

// checkNotOutranking checks that a repeated write loses to one that has read both it and what it has found.
func (w *world) checkNotOutranking(x *write, f Finding, stamp version.Stamp) {
	for _, y := range w.writes {
		if y.context.Covers(Value(x.first).Dot) && y.newest >= f.Newest && y.first.MaxStamp() <= stamp {
			w.found[overtaken] = true
		}
	}
}

// checkReplaced checks all quorum reads after the acknowledgment of a write. None returns a value that was
// acknowledged before the write began. If no write was concurrent, each returns only this one. Unfinished writes count
// as concurrent.
func (w *world) checkReplaced(x *write) {
	isConcurrent := func(y *write) bool { return y != x && (y.returned == 0 || y.returned > x.began) }
	isAlone := !slices.ContainsFunc(w.writes, isConcurrent)
	if !x.isBlind || (x.wasOvertaken && (!isAlone || w.policy == version.LastWriterWins)) {
		return
	}
	isEarlier := func(s version.Sibling) bool {
		y := w.writes[s.Value[0]]
		return y != x && !isConcurrent(y)
	}
	for nodes := range uint(1) << len(w.stored) {
		if o := w.read(nodes); bits.OnesCount(nodes) >= w.majority() &&
			(slices.ContainsFunc(o.Siblings, isEarlier) || (isAlone && len(o.Siblings) != 1)) {
			w.found[survived] = true
		}
	}
}

func (w *world) step() {
	w.now++
	isIdle := !slices.ContainsFunc(w.writes, func(x *write) bool { return x.returned == 0 })
	switch choice := w.rng.IntN(100); {
	case len(w.writes) < 6 && (choice < 8 || isIdle && choice < 60):
		w.begin()
	case choice >= 92:
		to, o := w.rng.IntN(len(w.stored)), w.stored[w.rng.IntN(len(w.stored))]
		w.send(func() { w.merge(to, o) })
	case len(w.inFlight) > 0:
		i := w.rng.IntN(len(w.inFlight))
		deliver := w.inFlight[i]
		w.inFlight = slices.Delete(w.inFlight, i, i+1)
		if w.rng.IntN(20) > 0 {
			deliver()
		}
	}
	if o := w.read(1<<len(w.stored) - 1); len(w.writes) > 0 && len(o.Siblings) == 0 {
		w.found[erased] = true
	}
}

// explore returns the violations in a number of schedules.
func explore(schedules uint64, compare comparer) map[string]bool {
	found := map[string]bool{}
	for seed := range schedules {
		w := &world{rng: rand.New(rand.NewPCG(seed, 1)), compare: compare, policy: version.Policy(seed % 2),
			stored: make([]version.Object, 3+seed&2), found: found}
		for range w.stored {
			w.skew = append(w.skew, w.rng.IntN(2)*w.rng.IntN(100))
		}
		for range 100 {
			w.step()
		}
	}
	return found
}

func TestModel(t *testing.T) {
	testform.SkipRace(t, "the model has one goroutine")
	for violation := range explore(testform.Size[uint64](1000, 3000, 20_000), Compare) {
		t.Error(violation)
	}
}

func TestModelFindsMistakes(t *testing.T) {
	testform.SkipRace(t, "the model has one goroutine")
	for _, c := range []struct {
		mistake, want string
		change        func(f *Finding, write, stored version.Object)
	}{
		{"no second round", survived, func(f *Finding, _, _ version.Object) { *f = Finding{} }},
		{"clocks are trusted", survived, func(f *Finding, _, _ version.Object) { f.All = nil }},
		{"the dot is always kept", erased, func(f *Finding, _, _ version.Object) {
			*f = Finding{Earlier: f.Earlier.Merge(f.All)}
		}},
		{"a replaced write is repeated", overtaken, func(f *Finding, write, stored version.Object) {
			if stored.MaxStamp() > write.MaxStamp() {
				f.All, f.Newest = stored.Clock, stored.MaxStamp()
			}
		}},
	} {
		found := explore(1000, func(write, stored version.Object, p version.Policy) Finding {
			f := Compare(write, stored, p)
			c.change(&f, write, stored)
			return f
		})
		if !found[c.want] {
			t.Errorf("%s: the model does not find that %s", c.mistake, c.want)
		}
	}
}
