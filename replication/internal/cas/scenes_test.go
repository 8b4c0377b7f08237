package cas

// do starts an operation on the first key at a node. The nodes in reach can communicate, and Accept
// messages to the nodes in waits are delayed.
func (w *world) do(node int8, kind opKind, reach, waits set) {
	if !w.ns[node].up {
		w.upkeep(node)
	}
	w.now++
	w.value++
	o := &op{kind: kind, begin: w.now, end: 1 << 30, node: node, incarnation: w.ns[node].incarnation, y: w.value * 10}
	o.r = w.request(o)
	w.ops = append(w.ops, o)
	w.let(reach, Accept, waits)
}

// let runs the world while messages of the kind late are delayed for the nodes in lateTo.
func (w *world) let(reach set, late Kind, lateTo set) {
	w.side, w.late, w.lateAbout, w.lateTo = ^reach, mRegister, late, lateTo
	for i := range int8(nodes) {
		if !w.ns[i].up && reach>>i&1 != 0 {
			w.upkeep(i)
		}
	}
	w.settle(400)
}

func (w *world) wipe(i int8, with part) {
	w.crash(i)
	w.pool = nil
	w.ns[i].disk, w.ns[i].live = with, with
}

func (w *world) gone(nodes ...int8) {
	for _, i := range nodes {
		w.crash(i)
	}
	w.pool = nil
}

// purgeThenDeliver deletes the key, purges its tombstone, delivers the delayed messages, and reads the
// key.
func (w *world) purgeThenDeliver(late []msg) {
	w.pool = nil
	w.do(0, oDel, 0b111, 0)
	w.startPurge(0)
	w.let(0b111, Accept, 0)
	w.pool = late
	w.let(0b111, Accept, 0)
	w.gone(0)
	w.do(2, oRead, 0b110, 0)
}

// readAtDeposedLeader lets node 0 cache a value, and then read it after node 1 has replaced it.
func (w *world) readAtDeposedLeader() {
	w.do(0, oPut, 0b111, 0)
	w.do(1, oPut, 0b110, 0)
	w.pool = nil
	w.do(0, oRead, 0b111, 0)
}

// scenes are scripted schedules, most of them for failures that random search finds about once in a
// million runs. Nodes 0, 1 and 2 are the owners. Each scene must pass with all rules, and fail
// without the rule that it is named after.
var scenes = map[string]func(w *world){
	"a read skips the Confirm":           (*world).readAtDeposedLeader,
	"what was known in an earlier round": (*world).readAtDeposedLeader,
	"a failed condition skips the Confirm": func(w *world) {
		w.do(0, oPut, 0b111, 0)
		w.do(1, oDel, 0b110, 0)
		w.pool = nil
		w.do(0, oCas, 0b111, 0) // requires the key to be absent
	},
	"a read returns what is not on a majority": func(w *world) {
		w.do(0, oPut, 0b111, 0b110)
		w.gone(0)
		w.do(0, oRead, 0b011, 0)
		w.gone(0)
		w.do(1, oRead, 0b110, 0)
	},
	"a record is told before the promise is synced": func(w *world) {
		w.do(0, oRead, 0b011, 0)
		w.lazy = 0b010
		w.frozen = 0b001
		w.do(0, oPut, 0b011, 0)
		w.frozen = 0
		w.advance(w.ops[1])
		w.frozen = 0b001
		w.let(0b011, Accept, 0)
		w.pool = nil
		w.do(2, oRead, 0b111, 0)
		w.lazy = 0
		w.gone(0, 1, 2)
		w.do(1, oRead, 0b110, 0)
	},
	"a restarted node may use its round again": func(w *world) {
		w.lazy = 0b001
		w.do(0, oPut, 0b111, 0)
		w.gone(0)
		w.lazy = 0
		w.let(0b111, Accept, 0)
		w.do(0, oPut, 0b111, 0)
		w.gone(0)
		w.do(1, oRead, 0b110, 0)
	},
	"a copy counts as a vote": func(w *world) {
		w.do(0, oPut, 0b111, 0b110)
		w.gone(0)
		w.do(2, oAdd, 0b110, 0b011)
		w.gone(2)
		w.let(0b011, Accept, 0)
		w.send(msg{kind: mWant, from: 1, to: 0})
		w.do(0, oRead, 0b011, 0)
		w.gone(0)
		w.do(1, oRead, 0b110, 0)
	},
	"a lost disk covers without a promise": func(w *world) {
		w.do(0, oPut, 0b111, 0b011)
		late := append([]msg(nil), w.pool...)
		w.wipe(2, part{})
		w.frozen = 0b001
		w.let(0b111, Accept, 0)
		w.pool = late
		w.let(0b001, Accept, 0)
		w.pool = nil
		w.do(1, oRead, 0b110, 0)
	},
	"a restored disk keeps its records": func(w *world) {
		w.do(0, oPut, 0b111, 0)
		old := w.ns[2].disk
		w.do(0, oDel, 0b111, 0)
		w.startPurge(0)
		w.let(0b111, Accept, 0)
		old.Whole = false
		if !w.r.restoredKeeps {
			old = part{}
		}
		w.wipe(2, old)
		w.let(0b111, Accept, 0)
		w.do(2, oRead, 0b101, 0)
	},
	"a move: stamps are ignored": func(w *world) {
		w.do(0, oPut, 0b00111, 0)
		w.confs = append(w.confs, conf{0b00111, 0b11100}, conf{from: 0b11100})
		for i := range int8(nodes) {
			if i > 0 {
				w.applyEpoch(i, 1)
			}
		}
		w.let(0b11110, Accept, 0)
		for i := range int8(nodes) {
			if i > 1 {
				w.applyEpoch(i, 2)
			}
		}
		w.do(2, oPut, 0b11100, 0)
		w.do(0, oRead, 0b00011, 0)
	},
	"a move: a round outlives the stamp": func(w *world) {
		w.do(2, oRead, 0b00111, 0)
		w.frozen = 0b00100
		w.do(0, oPut, 0b00111, 0)
		w.do(0, oDel, 0b00111, 0)
		w.startPurge(0)
		w.let(0b00111, Accept, 0)
		w.confs = append(w.confs, conf{0b00111, 0b11010}, conf{from: 0b11010})
		for i := range int8(nodes) {
			w.applyEpoch(i, 1)
		}
		w.frozen = 0
		w.do(2, oPut, 0b11100, 0)
		w.pool, w.frozen = nil, 0b00100
		w.let(0b11011, Accept, 0)
		for _, i := range []int8{1, 3, 4} {
			w.applyEpoch(i, 2)
		}
		w.do(1, oRead, 0b11010, 0)
	},
	"a late acceptance after forgetting": func(w *world) {
		w.do(0, oPut, 0b111, 0b100)
		w.purgeThenDeliver(append([]msg(nil), w.pool...))
	},
	"a late copy after forgetting": func(w *world) {
		w.do(0, oPut, 0b111, 0b100)
		w.pool = nil
		w.send(msg{kind: mWant, from: 2, to: 0})
		w.side, w.late, w.lateAbout, w.lateTo = ^set(0b111), mPush, 0, 0b100
		w.settle(400)
		w.purgeThenDeliver(append([]msg(nil), w.pool...))
	},
	"responses from before and after a purge": func(w *world) {
		w.do(2, oPut, 0b111, 0)
		w.do(2, oDel, 0b110, 0)
		w.pool = nil
		w.now++
		o := &op{kind: oRead, begin: w.now, end: 1 << 30, incarnation: 1}
		o.r = w.request(o)
		w.ops = append(w.ops, o)
		w.let(0b111, Learn, 0b110)
		w.frozen = 0b111
		w.send(msg{kind: mWant, from: 0, to: 2})
		w.let(0b111, Learn, 0b110)
		w.startPurge(2)
		w.let(0b111, Learn, 0b110)
		w.let(0b111, Accept, 0)
		w.frozen = 0
		w.let(0b111, Accept, 0)
	},
}

func scene(name string, r rules) string { return play(scenes[name], r) }

// play runs a script with three owners, and returns the result of checkHistory.
func play(script func(w *world), r rules) string {
	w := begin(1, r, new(stats))
	w.confs = []conf{{from: 0b111}}
	for i := range w.ns {
		w.ns[i].live.Whole, w.ns[i].disk.Whole = true, true
	}
	w.exact = true
	script(w)
	return w.checkHistory()
}
