package cas

import (
	"strconv"
	"testing"
)

// lead makes a node the leader without touching the first key, and lets it compare the stores.
func (w *world) lead(node int8, reach set) {
	w.let(reach, Accept, 0)
	w.now++
	o := &op{kind: oRead, key: 1, begin: w.now, end: 1 << 30, node: node, incarnation: w.ns[node].incarnation}
	o.r = w.request(o)
	w.ops = append(w.ops, o)
	w.let(reach, Accept, 0)
}

// diverge leaves one unchosen record on node 0, and a later one that does not derive from it on node 2. Node 1 then
// receives a copy of the first.
func (w *world) diverge() {
	w.do(0, oPut, 0b111, 0b110)
	w.gone(0)
	w.do(2, oAdd, 0b110, 0b011)
	w.gone(2)
	w.let(0b011, Accept, 0)
	w.send(msg{kind: mWant, from: 1, to: 0})
	w.let(0b011, Accept, 0)
}

var ownStoreRules = []struct {
	rules
	scene func(w *world)
}{
	{rules{name: "a store is taken for complete too early"}, func(w *world) {
		w.do(0, oPut, 0b011, 0)
		w.gone(0)
		w.lead(2, 0b110)
		w.do(2, oRead, 0b110, 0)
	}},
	{rules{name: "a store stays complete in the next round"}, func(w *world) {
		w.lead(0, 0b111)
		w.do(1, oPut, 0b110, 0)
		w.pool = nil
		w.do(0, oRead, 0b111, 0)
	}},
	{rules{name: "a deposed leader serves a read"}, func(w *world) {
		w.lead(0, 0b111)
		w.do(1, oPut, 0b110, 0)
		w.pool = nil
		w.do(0, oRead, 0b111, 0)
	}},
	{rules{name: "a read uses an earlier Confirm"}, func(w *world) {
		w.lead(0, 0b111)
		w.do(0, oRead, 0b001, 0)
		w.let(0b111, Confirmed, 0b001)
		w.do(1, oPut, 0b110, 0)
		w.do(0, oRead, 0b001, 0)
		w.let(0b111, Accept, 0)
	}},
	{rules{name: "a write that the leader has not stored"},
		func(w *world) {
			w.lead(0, 0b111)
			w.full = 0b001
			w.do(0, oPut, 0b111, 0)
			w.do(0, oRead, 0b111, 0)
		}},
	{rules{name: "roots from before a forgotten write"}, func(w *world) {
		w.lead(0, 0b111)
		l := &w.ns[0].lead
		l.send(Send{Message: Message{Kind: Compare, ID: l.lastID}})
		w.flush(0)
		w.let(0b111, Compared, 0b001)
		late := w.pool
		w.pool, w.full = nil, 0b001
		w.do(0, oPut, 0b111, 0)
		l.store.forgetChosen(l)
		w.pool = late
		w.let(0b111, Accept, 0)
		w.do(0, oRead, 0b111, 0)
	}},
	{rules{name: "a write that only the leader has stored"},
		func(w *world) {
			w.lead(0, 0b111)
			w.full = 0b110
			w.do(0, oPut, 0b111, 0)
			w.full = 0
			w.do(0, oRead, 0b111, 0)
			w.gone(0)
			w.do(1, oRead, 0b110, 0)
		}},
	{rules{name: "a repaired record on the leader"}, func(w *world) {
		w.diverge()
		w.lead(1, 0b011)
		w.do(1, oRead, 0b011, 0)
		w.gone(0, 1)
		w.do(2, oRead, 0b110, 0)
	}},
	{rules{name: "a repaired record on a peer", peerCopyTrusted: true}, func(w *world) {
		w.diverge()
		w.lead(0, 0b011)
		w.do(0, oRead, 0b011, 0)
		w.gone(0)
		w.do(2, oRead, 0b110, 0)
	}},
}

// Every scene for reads of the leader's own store passes with all rules, and fails with its switch,
// if it has one.
func TestOwnStoreRules(t *testing.T) {
	for _, r := range ownStoreRules {
		passes := func(rules rules) bool {
			rules.readsOwnStore = true
			return play(r.scene, rules) == ""
		}
		t.Run(r.name, func(t *testing.T) { checkRule(t, r.rules, passes) })
	}
}

func TestLeaderReturnsToItsOwnStore(t *testing.T) {
	fault := play(func(w *world) {
		expect := func(when string, wantLocal bool) {
			before := w.stats.localReads
			w.do(0, oRead, 0b111, 0b001)
			if isLocal := w.stats.localReads > before; isLocal != wantLocal {
				t.Errorf("%s: the read is local: %v", when, isLocal)
			}
		}
		w.lead(0, 0b111)
		expect("after the comparison", true)
		w.do(0, oPut, 0b111, 0b001)
		expect("before the leader has stored a write", false)
		w.let(0b111, Accept, 0)
		expect("after the leader has stored it", true)

		l := &w.ns[0].lead
		overflow := func(id uint64) {
			for i := range maxOutdatedBytes / outdatedEntryOverhead {
				l.store.markOutdated(l, strconv.Itoa(i), id)
			}
			l.store.learns = 0 // the next Learn is accompanied by a Compare
		}
		overflow(1)
		expect("after too many writes that the leader has missed", false)
		expect("after the next comparison", true)
		overflow(0)
		round := l.Round
		w.lead(0, 0b111)
		if l.Round <= round {
			t.Errorf("after too many failed writes, round %d follows round %d", l.Round, round)
		}
	}, rules{readsOwnStore: true})
	if fault != "" {
		t.Error(fault)
	}
}

// A generation that only the leader knew could be used again after the loss of its disk, and with it a revision.
func TestRevisionOfAbsentKeyIsKnownToQuorum(t *testing.T) {
	play(func(w *world) {
		w.lead(0, 0b111)
		w.ns[0].live.Gen = 1 // the peers have missed a purge
		w.do(0, oRead, 0b011, 0)
		if read := w.ops[1]; !read.done || read.r.Generation != w.ns[1].live.Gen {
			t.Errorf("the read has generation %d, and the peer %d", read.r.Generation, w.ns[1].live.Gen)
		}
	}, rules{readsOwnStore: true})
}
