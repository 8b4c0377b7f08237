package cas

import (
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

// With all rules enabled, every random schedule with transactions is strictly serializable. -budget
// runs fresh seeds instead.
func TestTransactionSchedules(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	first, runs := uint64(1), uint64(300)
	if testing.Short() {
		runs = 30
	}
	began := time.Now()
	if *budget > 0 {
		first, runs = uint64(began.UnixNano()), 1<<62
	}
	var st stats
	seeds := uint64(0)
	for seed := first; seed < first+runs && (*budget == 0 || time.Since(began) < *budget); seed++ {
		for _, how := range []func(uint64, rules, *stats) string{run, story} {
			for _, readsOwnStore := range []bool{false, true} {
				if fault := how(seed, rules{transacts: true, readsOwnStore: readsOwnStore}, &st); fault != "" {
					t.Fatalf("seed %d, own store %v: %s", seed, readsOwnStore, fault)
				}
			}
		}
		seeds++
	}
	t.Logf("%d seeds: %+v", seeds, st)
	if st.done < int(seeds)*20 {
		t.Errorf("only %d operations were completed", st.done)
	}
}

// transact starts a transaction on both keys at a node. It writes the keys in writes, and requires
// those in absent to have no value. Accept messages for lateKey to the nodes in waits are delayed.
func (w *world) transact(node int8, writes, absent, reach set, lateKey []byte, waits set) *op {
	w.now++
	w.value++
	t := &txnOp{checks: [keys]int{none, none}, writes: [keys]int{none, none}, reads: 0b11}
	for k := range keys {
		if writes>>k&1 != 0 {
			t.writes[k] = w.value * 10
		}
		if absent>>k&1 != 0 {
			t.checks[k] = 0
		}
	}
	if !w.ns[node].up {
		w.upkeep(node)
	}
	o := &op{kind: oTxn, txn: t, begin: w.now, end: 1 << 30, node: node, incarnation: w.ns[node].incarnation}
	o.r = w.request(o)
	w.ops, w.lateKey = append(w.ops, o), lateKey
	w.let(reach, Accept, waits)
	return o
}

// clearCommit lets node 0 clear its commit record.
func (w *world) clearCommit() {
	w.ns[0].lead.Resend()
	w.flush(0)
	w.let(0b111, Accept, 0)
}

// strandCommit leaves a transaction that depends on key a, and writes b, on node 0 alone. Node 1 then
// changes a and reads b, so the transaction must never take effect. Finally node 0 returns.
func (w *world) strandCommit() {
	w.transact(0, 0b10, 0b01, 0b111, CommitKey(0), 0b110)
	w.gone(0)
	w.do(1, oPut, 0b110, 0)
	w.transact(1, 0, 0, 0b110, nil, 0)
	w.gone(1, 2)
	w.transact(0, 0, 0, 0b011, nil, 0)
}

// txnRules lists the rules for transactions that have a scene, which fails without the rule.
// TestTransactionSchedules covers the others.
var txnRules = []struct {
	rules
	scene func(w *world)
}{
	{rules{name: "the first commit record has no writes"}, (*world).strandCommit},
	{rules{name: "a new leader proposes the commit record again"}, func(w *world) {
		w.transact(0, 0b10, 0, 0b111, nil, 0)
		w.clearCommit()
		w.strandCommit()
	}},
	{rules{name: "the commit record is never purged", purgesCommit: true}, func(w *world) {
		w.transact(0, 0b10, 0, 0b111, nil, 0)
		w.clearCommit()
		w.startPurge(0)
		w.let(0b111, Accept, 0)
		w.strandCommit()
	}},
	{rules{name: "checked keys are locked"}, func(w *world) {
		w.transact(0, 0b10, 0, 0b111, nil, 0)
		w.transact(0, 0b10, 0b01, 0b111, CommitKey(0), 0b110)
		w.do(0, oPut, 0b111, 0b110)
		w.transact(0, 0, 0, 0b111, CommitKey(0), 0b110)
		w.let(0b111, Accept, 0)
	}},
	{rules{name: "keys stay locked after a failure"}, func(w *world) {
		w.transact(0, 0b10, 0, 0b111, nil, 0)
		w.clearCommit()
		w.full = 0b110
		w.transact(0, 0b10, 0b01, 0b111, CommitKey(0), 0)
		w.full = 0
		w.do(0, oPut, 0b111, 0b110)
		w.transact(0, 0, 0, 0b111, CommitKey(0), 0b110)
		w.gone(0)
		w.transact(0, 0, 0, 0b011, nil, 0)
	}},
	{rules{name: "unapplied writes are carried over"}, func(w *world) {
		w.transact(0, 0b11, 0, 0b111, keyNames[0], 0b111)
		w.transact(0, 0b10, 0, 0b111, keyNames[0], 0b111)
		w.gone(0)
		w.transact(1, 0, 0, 0b110, nil, 0)
	}},
}

// sceneWorld returns a world without random decisions, whose owners are the nodes 0, 1 and 2.
func sceneWorld(r rules) *world {
	r.transacts = true
	w := begin(1, r, new(stats))
	w.confs, w.exact = []conf{{from: 0b111}}, true
	for i := range w.ns {
		w.ns[i].live.Whole, w.ns[i].disk.Whole = true, true
	}
	return w
}

// Every scene for transactions passes with all rules, and fails with its switch, if it has one.
func TestTransactionRules(t *testing.T) {
	for _, r := range txnRules {
		passes := func(rules rules) bool {
			w := sceneWorld(rules)
			r.scene(w)
			return w.checkHistory() == ""
		}
		t.Run(r.name, func(t *testing.T) { checkRule(t, r.rules, passes) })
	}
}

// checkRule checks that a scene passes with all rules, and that it fails with the switch of r, if r
// has one.
func checkRule(t *testing.T, r rules, passes func(rules) bool) {
	if !passes(rules{}) {
		t.Error("the scene fails with the rule")
	}
	if r.hasSwitch() && passes(r) {
		t.Error("the scene passes without the rule")
	}
}
