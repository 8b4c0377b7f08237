package cas

import (
	"math/bits"
	"math/rand/v2"
)

func (w *world) crash(i int8) {
	n := &w.ns[i]
	n.live = n.disk
	n.held = n.held[:0]
	n.up = false
	w.newLead(i)
	n.recovery, n.checked = nil, 0
	n.streams = streams{id: n.streams.id + 1}
	n.checkID += 100
	w.stats.crashes++
}

func (w *world) faults() {
	if w.r.transacts && w.txnFault() {
		return
	}
	i := int8(w.rng.IntN(nodes))
	n := &w.ns[i]
	sum := 0
	for _, x := range w.odds {
		sum += x
	}
	pick := -1
	for x := w.rng.IntN(sum + 1); x >= 0 && pick < 5; {
		pick++
		x -= w.odds[pick]
	}
	switch pick {
	case 0:
		if n.up {
			w.crash(i)
		}
	case 1:
		w.loseDisk(i)
	case 2:
		if n.disk.Whole {
			n.old, n.copied = n.disk, true
		}
	case 3:
		w.rebalance()
	case 4:
		w.startPurge(i)
	default: // repair: request a key from another node
		if n.up && n.live.Whole {
			w.repair(i)
		}
	}
}

// loseDisk erases a disk or restores an old copy of it, provided that no chosen record is lost.
func (w *world) loseDisk(i int8) {
	n := &w.ns[i]
	top := uint8(len(w.confs) - 1)
	var whole set
	for j := range w.ns {
		if w.ns[j].disk.Whole && w.ns[j].live.Whole {
			whole |= 1 << j
		}
	}
	whole &^= 1 << i
	c := w.conf(top)
	if (c.from|c.to)&(1<<i) == 0 || n.live.epoch != top || !intersectsMajorities(whole, c.from) {
		return
	}
	w.stats.losses++
	if n.up {
		w.crash(i)
	}
	epoch := n.disk.epoch
	if n.copied && n.old.epoch == epoch && w.rng.IntN(2) == 0 {
		n.disk = n.old
		n.disk.Whole = w.r.restoredVotes
		if !w.r.restoredKeeps && !w.r.restoredVotes {
			n.disk = part{epoch: epoch}
		}
	} else {
		n.disk = part{epoch: epoch, AcceptorState: AcceptorState{Whole: w.r.lostVotes}}
	}
	n.live = n.disk
}

// startPurge starts a purge by asking all owners whether they have the tombstone of a key.
func (w *world) startPurge(i int8) {
	n := &w.ns[i]
	if c := w.conf(n.live.epoch); n.up && n.live.Whole && c.to == 0 {
		n.checkID++
		n.checked, n.checkGen, n.checkKey = 0, 0, int8(w.rng.IntN(keys))
		if w.exact {
			n.checkKey = 0
		}
		if w.r.purgesCommit {
			n.checkKey = keys
		}
		w.toSome(i, msg{kind: mCheck, key: n.checkKey, id: n.checkID}, c.from)
	}
}

func (w *world) repair(i int8) {
	n := &w.ns[i]
	j := int8(w.rng.IntN(nodes))
	if j != i && w.all(n.live.epoch)&(1<<j) != 0 {
		key := int8(w.rng.IntN(keys))
		if w.r.transacts && w.rng.IntN(3) == 0 {
			key = keys
		}
		w.send(msg{kind: mWant, from: i, to: j, epoch: n.live.epoch, key: key, gen: n.live.Gen})
	}
}

// rebalance acts as the rebalance coordinator: it starts a move, or finishes one if it can.
func (w *world) rebalance() {
	top := uint8(len(w.confs) - 1)
	c := w.confs[top]
	if c.to == 0 {
		if w.calm || top >= 4 {
			return
		}
		var next set
		for next == 0 || bits.OnesCount8(next) == 2 && w.rng.IntN(2) == 0 {
			next = set(w.rng.IntN(1 << nodes))
		}
		for j := range w.ns { // incoming owners must have deleted their old data
			if (next&^c.from)&(1<<j) != 0 && w.ns[j].disk.epoch != top {
				return
			}
		}
		if next != c.from {
			w.confs = append(w.confs, conf{c.from, next})
		}
		return
	}
	join, leave := c.to&^c.from, c.from&^c.to
	for j := range w.ns {
		n := &w.ns[j]
		if c.to&(1<<j) == 0 {
			continue
		}
		if n.disk.epoch != top || !n.disk.Whole {
			return
		}
		if join&(1<<j) == 0 && bits.OnesCount8(join) >= bits.OnesCount8(leave) || w.r.skipsRecovery {
			continue // remaining owners stream only if the number of owners decreases
		}
		have := n.disk.covered
		if c.from&(1<<j) != 0 || w.r.recoveryCountsItself {
			have |= 1 << j
		}
		if bits.OnesCount8(have) <= bits.OnesCount8(c.from)/2 {
			return
		}
	}
	w.confs = append(w.confs, conf{from: c.to})
	w.stats.moves++
}

func (w *world) upkeep(i int8) {
	n := &w.ns[i]
	top := uint8(len(w.confs) - 1)
	if !n.up {
		if w.calm || w.exact || w.rng.IntN(3) == 0 {
			n.up = true
			n.incarnation++
			w.newLead(i)
			if !w.exact && n.live.epoch < top && w.rng.IntN(2) == 0 {
				w.applyEpoch(i, top)
			}
		}
		return
	}
	if !w.exact && n.live.epoch < top && (w.calm || w.rng.IntN(4) == 0) {
		w.applyEpoch(i, top)
	}
	all, c := w.all(n.live.epoch), w.conf(n.live.epoch)
	if all&(1<<i) == 0 {
		return
	}
	if w.r.removes {
		w.surveyAndSweep(i)
	}
	if !n.live.Whole {
		if n.recovery == nil || !w.exact && w.rng.IntN(6) == 0 {
			n.lead.highestRound = max(n.lead.highestRound, n.live.Promised) + 1 + uint64(w.rng.IntN(3))
			n.recovery = &AcceptorRecovery{Round: n.lead.highestRound}
			n.streams.restart()
		}
		if n.streams.hasSources {
			w.continueRecovery(i)
			return
		}
		m := msg{kind: mRecover, about: Message{Round: n.recovery.Round}}
		w.toSome(i, m, all&^(1<<i|setOf(n.recovery.voting)))
		return
	}
	if c.to&(1<<i) != 0 && (w.exact || w.rng.IntN(2) == 0) {
		for j := range int8(nodes) {
			if j != i && c.from&^n.live.covered&(1<<j) != 0 && (w.exact || w.rng.IntN(2) == 0) {
				w.pull(i, j)
			}
		}
	}
}

func (w *world) draw() opKind {
	sum := 0
	for _, x := range w.mix {
		sum += x
	}
	x := w.rng.IntN(sum)
	for k, m := range w.mix {
		if x < m {
			return opKind(k)
		}
		x -= m
	}
	return oRead
}

func (w *world) issue(kind opKind, key int8) *op {
	w.value++
	o := &op{kind: kind, key: key, begin: w.now, end: 1 << 30, node: int8(w.rng.IntN(nodes)), y: w.value*4 + 1}
	for !w.calm && w.from&(1<<o.node) == 0 {
		o.node = int8(w.rng.IntN(nodes))
	}
	if kind == oCas {
		o.x = w.last[key]
		if w.rng.IntN(4) == 0 {
			o.x = 0
		}
	}
	if w.r.removes {
		w.drawWithRemovals(o)
	} else if w.r.transacts {
		w.drawTxn(o)
	}
	o.incarnation = w.ns[o.node].incarnation
	o.r = w.request(o)
	w.ops = append(w.ops, o)
	return o
}

// settle delivers messages on each side of the network partition for a few rounds, or until limit
// messages have been delivered.
func (w *world) settle(limit int) {
	for round := 0; round < 12 && limit > 0; round++ {
		for k := 0; k < len(w.pool) && limit > 0; k++ {
			m := w.pool[k]
			if w.side>>m.from&1 != w.side>>m.to&1 || !w.exact && w.rng.IntN(16) == 0 ||
				m.kind == w.late && m.about.Kind == w.lateAbout && w.lateTo>>m.to&1 != 0 &&
					(w.lateKey == nil || string(m.about.Key) == string(w.lateKey)) {
				continue // the message is delayed
			}
			w.pool = append(w.pool[:k], w.pool[k+1:]...)
			k--
			w.now++
			limit--
			w.deliver(m)
			if n := &w.ns[m.to]; n.up && w.lazy>>m.to&1 == 0 && (w.exact || w.rng.IntN(w.slow[m.to]) == 0) {
				w.sync(n)
			}
		}
		for _, o := range w.ops {
			if !o.over && (w.side|w.frozen)>>o.node&1 == 0 {
				w.now++
				w.advance(o)
			}
		}
		for i := range int8(nodes) {
			if w.side>>i&1 == 0 {
				w.upkeep(i)
			}
		}
	}
}

// story runs a random schedule of coarse steps. Each step selects a network partition and one
// event, and delivers some of the resulting messages. It finds bugs that need several events in a
// particular order.
func story(seed uint64, r rules, st *stats) string {
	w := begin(seed, r, st)
	limits := []int{4, 10, 20, 400, 400, 400}
	for range 22 {
		if w.rng.IntN(3) != 0 {
			some := set(w.rng.IntN(1 << nodes))
			w.side = some & set(w.rng.IntN(1<<nodes))
		}
		if w.rng.IntN(3) == 0 {
			w.late = []msgKind{mRegister, mRegister, mPush, mRegister, mRegister}[w.rng.IntN(5)]
			if w.lateAbout = 0; w.late == mRegister {
				w.lateAbout = []Kind{Accept, Accept, Learned, Promise}[w.rng.IntN(4)]
			}
			w.lateTo = set(w.rng.IntN(1<<nodes)) & set(w.rng.IntN(1<<nodes)|w.rng.IntN(1<<nodes))
		}
		if w.r.transacts {
			w.lateKey = [][]byte{nil, keyNames[0], keyNames[1], CommitKey(0)}[w.rng.IntN(4)]
		}
		i := int8(w.rng.IntN(nodes))
		for w.side>>i&1 != 0 && w.side != 1<<nodes-1 {
			i = int8(w.rng.IntN(nodes))
		}
		if n := &w.ns[i]; n.disk.Whole && w.rng.IntN(4) == 0 {
			n.old, n.copied = n.disk, true
		}
		if w.rng.IntN(2) == 0 && len(w.ops) < 15 {
			o := w.issue(w.draw(), 0)
			o.node, o.incarnation = i, w.ns[i].incarnation
		} else {
			w.calm = false
			w.faults()
		}
		w.settle(limits[w.rng.IntN(len(limits))])
	}
	w.calm, w.lateTo, w.full = true, 0, 0
	for range 3 {
		w.side = 0
		w.settle(300)
		w.rebalance()
		w.side = 1 << w.rng.IntN(nodes)
		w.issue(oRead, 0)
		w.settle(400)
	}
	return w.checkHistory()
}

// begin returns a world with random parameters.
func begin(seed uint64, r rules, st *stats) *world {
	w := &world{r: r, rng: rand.New(rand.NewPCG(seed, 1)), stats: st}
	first := []set{0b00111, 0b00111, 0b11111, 0b00001, 0b00011, 0b01111}[w.rng.IntN(6)]
	w.confs = []conf{{from: first}}
	isNew := w.rng.IntN(8) == 0 // a new cluster, in which no acceptor has recovered yet
	for i := range w.ns {
		w.ns[i] = node{up: true, incarnation: 1}
		w.ns[i].live.Whole = !isNew || first>>i&1 == 0
		w.ns[i].disk = w.ns[i].live
		w.newLead(int8(i))
	}
	w.stormy = 3 + w.rng.IntN(30)
	for i := range w.odds {
		w.odds[i] = []int{0, 1, 1, 3, 9}[w.rng.IntN(5)]
	}
	for i := range w.slow {
		w.slow[i] = []int{1, 1, 2, 12}[w.rng.IntN(4)]
	}
	w.hot = w.rng.IntN(2) == 0
	for i := range w.mix {
		w.mix[i] = []int{1, 1, 4}[w.rng.IntN(3)]
	}
	w.mix[oRead] += 2
	if w.rng.IntN(4) == 0 { // purge tombstones early
		w.mix = [5]int{4, 2, 2, 1, 6}
		w.odds = [6]int{1, w.rng.IntN(3), 0, 0, 12, 9}
		w.stormy = 3 + w.rng.IntN(4)
	}
	w.from = 0b11111
	if w.rng.IntN(2) == 0 {
		a, b := w.rng.IntN(3), w.rng.IntN(3)
		w.from = 1<<a | 1<<b | 1<<w.rng.IntN(nodes)
	}
	w.restart = 1 + w.rng.IntN(4)
	return w
}

// run runs a random schedule of individual messages, syncs and faults.
func run(seed uint64, r rules, st *stats) string {
	w := begin(seed, r, st)
	const length = 900
	for w.now = 1; w.now < length+900; w.now++ {
		if w.now == length {
			w.calm, w.side, w.full = true, 0, 0
		}
		if w.now%90 == 0 && !w.calm {
			w.side = 0
			if w.rng.IntN(3) != 0 {
				w.side = set(w.rng.IntN(1 << nodes))
			}
			for i := range w.ns {
				if n := &w.ns[i]; n.disk.Whole && w.rng.IntN(4) == 0 {
					n.old, n.copied = n.disk, true
				}
			}
		}
		if !w.calm && len(w.ops) < 14 && w.rng.IntN(40) == 0 {
			key := int8(w.rng.IntN(keys))
			if w.hot {
				key = 0
			}
			w.issue(w.draw(), key)
		}
		if w.calm && (w.now == length+450 || w.now == length+650) {
			for k := range int8(keys) {
				w.issue(oRead, k)
			}
		}
		w.randomEvent()
	}
	return w.checkHistory()
}

// randomEvent executes one random event.
func (w *world) randomEvent() {
	switch x := w.rng.IntN(24); {
	case x < 13 && len(w.pool) > 0:
		k := w.rng.IntN(len(w.pool))
		m := w.pool[k]
		isCut := w.side>>m.from&1 != w.side>>m.to&1
		if isCut && w.rng.IntN(4) == 0 || !isCut && w.rng.IntN(12) != 0 { // else it is delayed or duplicated
			w.pool[k] = w.pool[len(w.pool)-1]
			w.pool = w.pool[:len(w.pool)-1]
		}
		if !isCut && w.rng.IntN(24) != 0 {
			w.deliver(m)
		}
	case x < 17:
		i := w.rng.IntN(nodes)
		if w.ns[i].up && (w.calm || w.rng.IntN(w.slow[i]) == 0) {
			w.sync(&w.ns[i])
		}
	case x < 20 && len(w.ops) > 0:
		w.advance(w.ops[w.rng.IntN(len(w.ops))])
	case x < 23:
		for range w.restart {
			w.upkeep(int8(w.rng.IntN(nodes)))
		}
	case !w.calm && w.rng.IntN(w.stormy) < 3:
		w.faults()
	case w.calm:
		w.rebalance()
	}
}
