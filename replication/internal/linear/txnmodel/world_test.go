package txnmodel

import (
	"iter"
	"math/rand/v2"
	"slices"
)

const (
	numKeys      = 3
	commitKey    = numKeys // the register of the commit record
	numAcceptors = 3
	majority     = 2
	roundShift   = 12

	maxRequests = 14
	steps       = 260
)

// value is the value of a key. No value is written twice. Odd values have a TTL.
type value int8

const (
	absent    value = 0
	unchanged value = -1
)

func (v value) mayExpire() bool { return v%2 == 1 }

type state [numKeys]value

// record is what an acceptor stores in one register.
type record struct {
	at, version int32
	value       value
	writes      writes // only in the commit record
	isCopy      bool   // it did not arrive in an Accept, so it is not a vote
}

// writes maps keys to their new records. It is not modified once it has been proposed.
type writes map[int]record

func later(a, b record) record {
	if b.at > a.at {
		a = b
	}
	a.isCopy = false
	return a
}

type acceptor struct {
	promised int
	records  [numKeys + 1]record
	isPaused bool // for a backup
	ignores  func(key int, r record) bool
}

func (a *acceptor) accept(round, key int, r record) bool {
	if round < a.promised || a.isPaused && a.ignores(key, r) {
		return false
	}
	if a.promised = round; r.at >= a.records[key].at {
		a.records[key] = r
	}
	return true
}

// task is a coroutine of a leader.
type task struct {
	leader *leader
	weight int // relative speed
	pause  func(struct{}) bool
	resume func() (struct{}, bool)
	stop   func()
	until  func() bool // nil if the task can run
}

type stopped struct{}

func (t *task) yield() {
	if !t.pause(struct{}{}) {
		panic(stopped{})
	}
}

func (t *task) await(condition func() bool) {
	if !condition() {
		t.until = condition
		t.yield()
	}
}

// world is one schedule.
type world struct {
	rng       *rand.Rand
	without   rule
	now       int
	acceptors [numAcceptors]acceptor
	lagging   int                          // this acceptor receives few messages
	reachable []int                        // in a scenario, the only acceptors that receive messages
	loses     func(acceptor, key int) bool // in a scenario, which Accepts are lost
	rounds    int
	leaders   []*leader // oldest first
	deposed   *leader   // a stopped leader with outstanding transactions
	tasks     []*task
	history   []*request
	lastValue value
	backup    backup
	counts    map[string]int
}

func (w *world) obeys(r rule) bool { return w.without != r }

func (w *world) pickAcceptor() int {
	if w.reachable != nil {
		return w.reachable[w.rng.IntN(len(w.reachable))]
	}
	i := w.rng.IntN(numAcceptors)
	if i == w.lagging && w.rng.IntN(8) > 0 {
		i = (i + 1 + w.rng.IntN(numAcceptors-1)) % numAcceptors
	}
	return i
}

func (w *world) spawn(l *leader, run func(*task)) {
	t := &task{leader: l, weight: 1 << (3 * w.rng.IntN(3))}
	t.resume, t.stop = iter.Pull(func(pause func(struct{}) bool) {
		defer func() {
			if p := recover(); p != nil && p != (stopped{}) {
				panic(p)
			}
		}()
		t.pause = pause
		run(t)
	})
	w.tasks = append(w.tasks, t)
}

// runTask runs a random task up to its next message. It returns false if none can run.
func (w *world) runTask() bool {
	var chosen *task
	total := 0
	for _, t := range w.tasks {
		if t.until == nil || t.until() {
			if total += t.weight; w.rng.IntN(total) < t.weight {
				chosen = t
			}
		}
	}
	if chosen == nil {
		return false
	}
	chosen.until = nil
	if _, isRunning := chosen.resume(); !isRunning {
		w.tasks = slices.DeleteFunc(w.tasks, func(t *task) bool { return t == chosen })
	}
	return true
}

// crashLeaders stops all but the latest keep leaders.
func (w *world) crashLeaders(keep int) {
	for ; len(w.leaders) > keep; w.leaders = w.leaders[1:] {
		if w.leaders[0].outstanding != nil {
			w.deposed = w.leaders[0]
		}
	}
	w.tasks = slices.DeleteFunc(w.tasks, func(t *task) bool {
		isOver := !slices.Contains(w.leaders, t.leader)
		if isOver {
			t.stop()
		}
		return isOver
	})
}

// elect starts a new leader. The previous leader may keep running without noticing. The new one may
// be a node that has led before, and then resolves the transactions that it had proposed.
func (w *world) elect() *leader {
	var before *leader
	if w.crashLeaders(w.rng.IntN(3) / 2); w.reachable == nil && w.rng.IntN(3) == 0 {
		before, w.deposed = w.deposed, nil
	}
	w.rounds++
	w.lagging = w.rng.IntN(numAcceptors + 1)
	l := &leader{w: w, round: w.rounds}
	w.leaders = append(w.leaders, l)
	w.spawn(l, func(t *task) { l.takeOver(t, before) })
	return l
}

// submit sends a plain request, a transaction, or two requests that share a record to a leader.
func (w *world) submit() {
	var group []*request
	for range 1 + w.rng.IntN(8)/7 {
		r := &request{begin: w.now, writes: state{unchanged, unchanged, unchanged}}
		isRead := w.rng.IntN(3) == 0
		for i := range 1 + w.rng.IntN(2)*(1+w.rng.IntN(3)) {
			key := w.rng.IntN(numKeys)
			switch r.uses[key] = true; {
			case isRead || i > 0 && w.rng.IntN(3) == 0:
			case w.rng.IntN(4) == 0:
				r.writes[key] = absent
			default:
				w.lastValue += 2
				r.writes[key] = w.lastValue - value(w.rng.IntN(4)/3)
			}
		}
		group = append(group, r)
	}
	w.history = append(w.history, group...)
	l := w.leaders[w.rng.IntN(len(w.leaders))]
	w.spawn(l, func(t *task) { l.serve(t, group) })
}

// repair copies a record from one acceptor to another.
func (w *world) repair() {
	key := w.rng.IntN(numKeys + 1)
	from, to := &w.acceptors[w.rng.IntN(numAcceptors)], &w.acceptors[w.rng.IntN(numAcceptors)]
	if r := from.records[key]; r.at > to.records[key].at {
		r.isCopy = true
		to.records[key], to.promised = r, max(to.promised, int(r.at>>roundShift))
	}
}

// purge deletes the tombstones that all acceptors have, except that of the commit record. Half of
// the time, repair has just spread them.
func (w *world) purge() {
	spreads := w.rng.IntN(2) == 0
	for key, r := range w.acceptors[w.rng.IntN(numAcceptors)].records {
		isEverywhere := r.at != 0 && r.value == absent && len(r.writes) == 0
		for _, a := range w.acceptors {
			isEverywhere = isEverywhere && (a.records[key].at == r.at || spreads && a.records[key].at < r.at)
		}
		if !isEverywhere || key == commitKey && w.obeys(keepCleared) {
			continue
		}
		w.counts["tombstones purged"]++
		for i := range w.acceptors {
			a := &w.acceptors[i]
			a.promised, a.records[key] = max(a.promised, int(r.at>>roundShift)), later(r, r)
			if a.records[key].isCopy = true; !a.isPaused || !w.obeys(pausePurges) {
				a.records[key] = record{}
			}
		}
	}
}

// move replaces an acceptor by one that has copied the records of a majority. It ends the round.
func (w *world) move() {
	w.counts["moves"]++
	w.rounds++
	i := w.rng.IntN(numAcceptors)
	a, b := &w.acceptors[i], &w.acceptors[(i+1)%numAcceptors]
	next := acceptor{}
	for key := range next.records {
		if key != commitKey || w.obeys(moveRecord) {
			next.records[key] = later(a.records[key], b.records[key])
			next.records[key].isCopy = next.records[key].at != 0
		}
	}
	w.acceptors[w.rng.IntN(numAcceptors)] = next
	for i := range w.acceptors {
		w.acceptors[i].promised = w.rounds
	}
	w.backup.interrupt(w)
	w.elect()
}

// readAll crashes the leaders, and reads all keys through a new one.
func (w *world) readAll() *request {
	w.crashLeaders(0)
	w.deposed = nil
	w.now++
	r := &request{begin: w.now, uses: [numKeys]bool{true, true, true}, writes: state{unchanged, unchanged, unchanged}}
	l := w.elect()
	w.spawn(l, func(t *task) { l.serve(t, []*request{r}) })
	for w.now++; r.end == 0 && w.runTask(); {
	}
	w.crashLeaders(0)
	return r
}

// run runs the schedule of a seed, and describes the first violation. It returns "" if there is none.
func run(seed uint64, without rule, counts map[string]int) string {
	w := &world{rng: rand.New(rand.NewPCG(seed, 0)), without: without, counts: counts}
	w.elect()
	elections, backupFrom := 1+w.rng.IntN(8), w.rng.IntN(steps)
	for w.now = 1; w.now < steps; w.now++ {
		switch k := w.rng.IntN(100); {
		case k < elections:
			w.elect()
		case k < 10:
		case k < 17 && len(w.history) < maxRequests:
			w.submit()
		case k < 19:
			w.repair()
		case k < 23:
			w.purge()
		case k == 23 && w.rng.IntN(2) == 0:
			w.move()
		case k < 36 && w.now > backupFrom:
			w.backup.step(w)
		default:
			w.runTask()
		}
	}
	w.backup.resume(w)
	if last := w.readAll(); last.end == 0 {
		return "the last read did not complete"
	} else if !isSerializable(append(w.history, last)) {
		return "the history is not strictly serializable"
	}
	if w.backup.isComplete() && !isSerializable(w.backup.restore(w)) {
		return "the backup does not hold the state of a serial history"
	}
	return ""
}

// backup pauses all acceptors, takes their checkpoints, and resumes them, one step at a time.
type backup struct {
	began       int // when the first checkpoint was taken
	order       []int
	steps       int
	checkpoints [numAcceptors]acceptor
}

func (b *backup) isComplete() bool { return b.steps > 2*numAcceptors }

func (b *backup) step(w *world) {
	if b.order == nil {
		b.order = w.rng.Perm(numAcceptors)
	}
	switch i := b.order[b.steps%numAcceptors]; {
	case b.steps < numAcceptors:
		w.acceptors[i].isPaused = i != 0 || w.obeys(pauseAll)
		w.acceptors[i].ignores = func(key int, r record) bool {
			return key == commitKey && w.obeys(pauseCommits) && (len(r.writes) > 0 || w.obeys(pauseClears))
		}
	case b.steps < 2*numAcceptors:
		if b.steps == numAcceptors {
			b.began = w.now
		}
		b.checkpoints[i] = w.acceptors[i]
		w.acceptors[i].isPaused = w.acceptors[i].isPaused && w.obeys(pauseUntilLast)
	default:
		b.resume(w)
	}
	b.steps++
}

func (b *backup) resume(w *world) {
	for i := range w.acceptors {
		w.acceptors[i].isPaused = false
	}
}

// interrupt repeats the attempt, because an acceptor was not paused throughout.
func (b *backup) interrupt(w *world) {
	if !b.isComplete() && w.obeys(verifyPause) {
		b.resume(w)
		*b = backup{}
	}
}

// restore gives every acceptor the latest records of all checkpoints, and returns the history of
// the restored cluster. Requests that had no response when the backup began may be missing from it.
func (b *backup) restore(w *world) (history []*request) {
	w.counts["restores"]++
	merged := acceptor{}
	for _, a := range b.checkpoints {
		for key, r := range a.records {
			merged.records[key] = later(merged.records[key], r)
		}
	}
	if !w.obeys(restoreRecord) {
		merged.records[commitKey] = record{}
	}
	w.acceptors = [numAcceptors]acceptor{merged, merged, merged}
	for _, r := range w.history {
		kept := *r
		if kept.end >= b.began {
			kept.end = 0
		}
		history = append(history, &kept)
	}
	return append(history, w.readAll())
}
