package ring

import (
	"fmt"
	"slices"
)

// Node behavior for the model in moves_model_test.go: writes, hints, streaming, reads and tombstone
// purges.

func (w *world) startWrite(i int, sloppy, blind, del bool) {
	n, s := &w.node[i], w.known(i)
	if !n.up || w.writes >= 20 || has(s.lost, i) {
		return
	}
	owner := i
	if !has(s.readers(), i) {
		if !sloppy || !has(w.fallbacks(s), i) {
			return
		}
		unreachable := s.readers() // owners that the node considers down, which may only be slow
		for range w.n(modelNodes) {
			if a := unreachable & (unreachable - 1); a != 0 {
				unreachable = a
			}
		}
		owner = first(unreachable)
	}
	if n.forgot {
		if n.incarnation+1 >= modelIncarnations {
			return
		}
		n.incarnation++
		n.forgot = false
	}
	x := w.writes
	w.writes++
	seen := n.o
	if !blind {
		seen = w.ctx
	}
	n.seq++
	w.actor[x], w.seq[x], w.saw[x] = i*modelIncarnations+int(n.incarnation), n.seq, seen.truth
	if del {
		w.tomb |= 1 << x
	}
	next := object{truth: n.o.truth | seen.truth | 1<<x, sib: 1 << x}
	for k := range next.clock {
		next.clock[k] = max(n.o.clock[k], seen.clock[k])
	}
	next.clock[w.actor[x]] = n.seq
	for y := range x {
		if n.o.sib>>y&1 == 1 && !w.covers(&seen, y) {
			next.sib |= 1 << y
		}
	}
	n.o = next
	if owner != i {
		n.hints |= bit(owner)
	}
	w.puts = append(w.puts, modelPut{id: x, at: i, o: next, held: []Held{{nameOf(i), nameOf(owner)}}, sloppy: sloppy})
	w.log("%s (topology %d) begins write %d as %d.%d, delete %v, replaces %b, for %s", nameOf(i), n.at, x,
		n.incarnation, n.seq, del, w.saw[x], nameOf(owner))
}

// advancePut advances a put: it sends the write to one more node, or acknowledges it.
func (w *world) advancePut(k int) {
	p := &w.puts[k]
	s := w.known(p.at)
	if p.done || !w.node[p.at].up {
		return
	}
	if has(s.lost, p.at) {
		p.done = true
		return
	}
	if w.enough(s, p.held, false) {
		p.done = true
		w.acked |= 1 << p.id
		if w.enough(s, p.held, true) {
			w.must |= 1 << p.id
		}
		w.log("write %d is acknowledged by %s: %v", p.id, nameOf(p.at), p.held)
		w.copies()
		return
	}
	lacks := s.writers()
	for _, h := range p.held {
		lacks &^= bit(numberOf(h.Owner))
	}
	if lacks == 0 {
		lacks = s.writers()
	}
	to := w.pick(lacks)
	if p.sloppy && w.n(3) == 0 {
		to = w.n(modelNodes)
	}
	owner := to
	if !has(s.writers(), to) {
		owner = w.pick(lacks)
		if !p.sloppy || !has(w.fallbacks(s), to) || !has(s.writers(), owner) || owner == p.at {
			return
		}
	}
	if !has(s.lost, to) {
		w.send(modelMessage{from: p.at, to: to, o: p.o, owner: owner, op: k, hintFor: -1})
	}
}

func (w *world) send(m modelMessage) {
	m.at = w.node[m.from].at
	if len(w.msgs) < 24 {
		w.msgs = append(w.msgs, m)
	}
}

func (w *world) deliver(k int) {
	m := w.msgs[k]
	w.msgs = slices.Delete(slices.Clone(w.msgs), k, k+1)
	if m.ack {
		if p := &w.puts[m.op]; !p.done {
			p.held = append(p.held, Held{nameOf(m.from), nameOf(m.owner)})
			w.log("%s hears that %s holds write %d for %s", nameOf(p.at), nameOf(m.from), p.id, nameOf(m.owner))
		}
		return
	}
	if !w.accepts(m.to, m.from, m.at) {
		return
	}
	n, s := &w.node[m.to], w.known(m.to)
	if m.owner == m.to && !has(s.writers(), m.to) ||
		m.owner != m.to && has(s.out, m.to) && !w.off.obliging {
		return
	}
	n.o = w.merge(&n.o, &m.o)
	if m.owner != m.to {
		n.hints |= bit(m.owner)
	}
	w.log("%s takes %b of %s for %s and has %b", nameOf(m.to), m.o.sib, nameOf(m.from), nameOf(m.owner), n.o.sib)
	if m.op >= 0 && !w.puts[m.op].done {
		w.send(modelMessage{from: m.to, to: m.from, ack: true, op: m.op, owner: m.owner})
	}
	if m.isPage {
		w.pulled(m.to, m.from)
	}
	if m.hintFor >= 0 {
		w.handed(m.from, m.hintFor, &m.o)
	}
}

// handed deletes a hint whose object has been delivered.
func (w *world) handed(i, target int, o *object) {
	n, s := &w.node[i], w.known(i)
	if !n.up || n.o != *o || !has(n.hints, target) {
		return
	}
	n.hints &^= bit(target)
	own := s.readers()
	if !w.off.forgetful {
		own = s.writers()
		if n.droppedAt < s.Since {
			own |= s.left
		}
	}
	w.log("%s has handed over its hint for %s", nameOf(i), nameOf(target))
	if !has(own, i) && n.hints == 0 {
		n.o, n.forgot = object{}, true
		w.log("%s forgets what it kept for others", nameOf(i))
		w.copies()
	}
}

func (w *world) handoff(i int) {
	n, s := &w.node[i], w.known(i)
	if !n.up || n.hints == 0 || has(s.lost, i) {
		return
	}
	target := first(n.hints)
	if w.n(2) == 1 && size(n.hints) > 1 {
		target = first(n.hints & (n.hints - 1))
	}
	to := target
	if !has(s.writers()&^s.lost, target) {
		if !w.off.oneDuty {
			n.hints = n.hints&^bit(target) | s.writers()&^s.lost&^bit(i)
			w.log("%s owes its hint for %s to all owners", nameOf(i), nameOf(target))
			return
		}
		to = first(s.readers() &^ s.lost)
	}
	if to == i {
		n.hints &^= bit(target)
		return
	}
	w.send(modelMessage{from: i, to: to, o: n.o, owner: to, op: -1, hintFor: target})
}

// pull streams the partition to an incoming owner, or from a former owner to a current one.
func (w *world) pull(i, x int) {
	n, s := &w.node[i], w.known(i)
	if i == x || !n.up || !w.node[x].up || has(s.lost, x) || has(s.lost, i) || w.known(x).Since > s.Since {
		return
	}
	if s.Phase == Copying && has(s.to, i) && has(s.from, x) || has(s.left, x) && has(s.readers(), i) {
		if w.known(x).Since < s.Since {
			w.learn(x, n.at)
		}
		w.send(modelMessage{from: x, to: i, o: w.node[x].o, owner: i, op: -1, hintFor: -1, isPage: true})
	}
}

// pulled records the arrival of a page. In the model, one page is the whole partition.
func (w *world) pulled(i, x int) {
	n, s := &w.node[i], w.known(i)
	if s.Phase != Copying {
		left := &w.node[x]
		if left.pulledAt != s.Since {
			left.pulledBy, left.pulledAt = 0, s.Since
		}
		left.pulledBy |= bit(i)
		w.log("%s has pulled from %s", nameOf(i), nameOf(x))
		return
	}
	if n.coveredAt != s.Since && !w.off.anyEpoch {
		n.covered = 0
	}
	n.coveredAt = s.Since
	n.covered |= bit(x)
	w.log("%s covers %s", nameOf(i), nameOf(x))
}

func (w *world) drop(i int) {
	n, s := &w.node[i], w.known(i)
	if !n.up || !has(s.left, i) || n.droppedAt == s.Since || has(s.lost, i) {
		return
	}
	pulled := func(id NodeID) bool { return n.pulledAt == s.Since && isIn(n.pulledBy)(id) }
	switch {
	case w.off.unpulled:
	case w.off.pulledOnce && slices.ContainsFunc(s.Readers(), pulled):
	case !s.Relieved(pulled, isIn(s.lost)):
		return
	}
	n.droppedAt = s.Since
	if !w.off.careless && n.hints != 0 {
		w.log("%s drops the partition but for what it owes", nameOf(i))
		return
	}
	n.o, n.hints, n.forgot = object{}, 0, !w.off.sameIncarnation
	w.log("%s drops the partition", nameOf(i))
	w.copies()
}

func (w *world) startRead(i int) {
	w.reads = slices.DeleteFunc(w.reads, func(r modelRead) bool { return r.at < 0 })
	if w.node[i].up && len(w.reads) <= 2 && !has(w.known(i).lost, i) {
		w.reads = append(w.reads, modelRead{at: i, since: w.known(i).Since, must: w.must})
	}
}

// advanceRead advances a read: it queries one more owner, performs one read repair, or responds.
func (w *world) advanceRead(k int) {
	r := &w.reads[k]
	if r.at < 0 || !w.node[r.at].up {
		return
	}
	s := w.known(r.at)
	if r.since != s.Since {
		*r = modelRead{at: r.at, since: s.Since, must: r.must}
	}
	owners := s.readers()
	if size(r.got&owners) < size(owners)/2+1 {
		if x := w.pick(owners &^ r.got); has(owners&^s.lost, x) && w.accepts(x, r.at, w.node[r.at].at) {
			r.got |= bit(x)
			r.o = w.merge(&r.o, &w.node[x].o)
		}
		return
	}
	if !w.enough(s, r.holds, true) {
		if x := w.pick(s.writers()); has(s.writers()&^s.lost, x) && w.accepts(x, r.at, w.node[r.at].at) {
			w.node[x].o = w.merge(&w.node[x].o, &r.o)
			r.holds = append(r.holds, Held{nameOf(x), nameOf(x)})
		}
		return
	}
	w.log("%s reads %b from %v", nameOf(r.at), r.o.sib, nodesOf(r.got))
	for x := range w.writes {
		if r.must>>x&1 == 1 && !w.containsWrite(&r.o, x) {
			w.fault = fmt.Sprintf("stale: write %d was acknowledged before a read", x)
		}
	}
	w.must |= r.o.truth
	w.ctx = r.o
	r.at = -1
}

// antiEntropy runs anti-entropy from one owner to another.
func (w *world) antiEntropy(i, x int) {
	n, s := &w.node[i], w.known(i)
	if i != x && n.up && has(s.readers()&^s.lost, i) && has(s.readers()&^s.lost, x) && !n.o.isEmpty() {
		w.send(modelMessage{from: i, to: x, o: n.o, owner: x, op: -1, hintFor: -1})
	}
}

// compare runs anti-entropy between all pairs of owners.
func (w *world) compare() {
	s := w.now()
	if s.Moving() {
		return
	}
	for i := range w.node {
		for x := range w.node {
			isPair := has(s.from&^s.lost, i) && has(s.from&^s.lost, x) && w.node[i].up
			if isPair && w.accepts(x, i, w.node[i].at) {
				w.node[x].o = w.merge(&w.node[x].o, &w.node[i].o)
			}
		}
	}
}

// collects advances the purge of a tombstone. All owners must have the tombstone, and no node may
// have a hint, in two checks that are further apart than the lifetime of a message.
func (w *world) collects() {
	c, s := w.collect, w.now()
	if c != nil && c.since != s.Since {
		c, w.collect = nil, nil
	}
	if c == nil {
		by := first(s.readers() &^ s.lost)
		o := &w.node[by].o
		if s.Moving() || s.left != 0 && (!w.off.eager || s.Phase == Rest) || w.known(by).Since != s.Since ||
			o.sib == 0 || o.sib&^w.tomb != 0 {
			return
		}
		w.collect = &modelCollect{by: by, since: s.Since, o: *o}
		return
	}
	if c.queried|s.lost != allNodes {
		x := w.n(modelNodes)
		if has(c.queried|s.lost, x) {
			return
		}
		if !w.accepts(x, c.by, w.node[c.by].at) || w.node[x].hints != 0 || has(s.from, x) && w.node[x].o != c.o {
			w.collect = nil
			return
		}
		c.queried |= bit(x)
		return
	}
	w.pass()
	if c.round == 0 {
		c.round, c.queried = 1, 0
		return
	}
	w.gone |= c.o.truth
	w.log("tombstone %b is forgotten", c.o.sib)
	for i := range w.node {
		if has(s.from, i) && w.accepts(i, c.by, w.node[c.by].at) && w.node[i].o == c.o {
			w.node[i].o = object{}
		}
	}
	w.collect = nil
}

// pass advances time beyond the lifetime of all messages and requests. Each message is delivered or
// lost.
func (w *world) pass() {
	for len(w.msgs) > 0 {
		if w.n(2) == 0 {
			w.deliver(0)
		} else {
			w.msgs = w.msgs[1:]
		}
	}
	for i := range w.node {
		w.endOps(i)
	}
}

func (w *world) endOps(i int) {
	for k := range w.puts {
		if w.puts[k].at == i {
			w.puts[k].done = true
		}
	}
	for k := range w.reads {
		if w.reads[k].at == i {
			w.reads[k].at = -1
		}
	}
}
