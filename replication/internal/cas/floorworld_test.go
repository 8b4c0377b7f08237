package cas

import (
	"math"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/linear/floor"
)

// This file adds evictions, flushes and sweeps to a world with transactions. To the checker, an
// eviction does nothing, because a value with an expiry may vanish at any time. It must never
// return, and no other value may vanish. A flush deletes both keys atomically.

// asRemoval turns o into a flush, or into an eviction up to a position.
func (o *op) asRemoval(isFlush bool, upTo At) {
	scope := floor.Scope{Except: commitKeyPrefix, IsFlush: isFlush}
	o.kind, o.removal = oTxn, &floor.Floor{Scope: scope, At: uint64(upTo)}
	o.txn = &txnOp{checks: [keys]int{none, none}, writes: [keys]int{none, none}}
	if isFlush {
		o.txn.writes = [keys]int{}
	}
}

const everything = At(math.MaxUint64)

func (w *world) drawWithRemovals(o *op) {
	switch x := w.rng.IntN(12); {
	case w.calm || x > 3:
		if x%2 == 0 && o.kind != oAdd {
			o.y += expiring
		}
		if o.key = int8(w.rng.IntN(keys)); w.calm || w.rng.IntN(2) == 0 {
			w.drawTxn(o)
		}
	case x == 1:
		o.asRemoval(false, w.ns[w.rng.IntN(3)].live.recs[w.rng.IntN(keys)].At)
	default:
		o.asRemoval(x == 0, everything)
	}
}

func (w *world) finishRemoval(o *op) {
	if o.over = true; o.r.Err == nil {
		o.done, o.ok, o.end = true, true, w.now
	}
}

// surveyAndSweep does the storage work of a node.
func (w *world) surveyAndSweep(i int8) {
	n := &w.ns[i]
	if s := n.survey; s != nil && w.frozen>>i&1 == 0 {
		n.survey = nil
		isRecent := func([]byte, time.Duration) bool { return !w.exact && w.rng.IntN(4) == 0 }
		for k, r := range n.live.recs[:keys] {
			if r.At != 0 && !(w.r.survivorsIgnored && r.Expires == 0) {
				s.Add(floor.Record{Key: keyNames[k], At: uint64(r.At), IsDeleted: r.Deleted,
					HasExpiry: r.Expires != 0}, isRecent)
			}
		}
		n.lead.Surveyed(s, w.clock(i))
		w.flush(i)
	}
	floors, _, _ := floor.Cut(n.live.recs[keys].Value)
	for k, r := range n.live.recs[:keys] {
		isCovered := (floors.IsChosen || w.r.sweepsUnchosen) && floors.Covers(keyNames[k], uint64(r.At))
		if isCovered && (w.exact || w.rng.IntN(3) == 0) {
			n.live.recs[k] = Record{}
			w.stats.swept++
		}
	}
}

// With all rules enabled, every random schedule with floors is strictly serializable. -budget runs
// fresh seeds instead.
func TestFloorSchedules(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	first, runs, began := uint64(1), testform.Size[uint64](30, 300, 3000), time.Now()
	if *budget > 0 {
		first, runs = uint64(began.UnixNano()), 1<<62
	}
	var st stats
	seed := first
	for ; seed < first+runs && (*budget == 0 || time.Since(began) < *budget); seed++ {
		for _, how := range []func(uint64, rules, *stats) string{run, story} {
			if fault := how(seed, rules{transacts: true, removes: true, readsOwnStore: seed%2 == 0}, &st); fault != "" {
				t.Fatalf("seed %d: %s", seed, fault)
			}
		}
	}
	t.Logf("%d seeds: %+v", seed-first, st)
	if st.swept < int(seed-first)/2 {
		t.Errorf("only %d records were swept", st.swept)
	}
}

// network says which nodes can communicate, and which of them do not receive the Accepts of a key.
type network struct {
	reach, waits set
	key          []byte
}

var healthy = network{reach: 0b111}

// play starts an operation of a scene at a node, and runs the world.
func (w *world) play(node int8, o *op, net network) {
	if !w.ns[node].up {
		w.upkeep(node)
	}
	w.now++
	o.begin, o.end, o.node, o.incarnation = w.now, 1<<30, node, w.ns[node].incarnation
	o.r = w.request(o)
	w.ops, w.lateKey = append(w.ops, o), net.key
	w.let(net.reach, Accept, net.waits)
}

func putOf(key int8, value int) *op { return &op{kind: oPut, key: key, y: value} }

func removalOf(isFlush bool, upTo At) *op {
	o := new(op)
	o.asRemoval(isFlush, upTo)
	return o
}

// readEverywhere reads both keys without node 0, and then with it.
func (w *world) readEverywhere() {
	w.gone(0, 1, 2)
	w.transact(1, 0, 0, 0b110, nil, 0)
	w.gone(0, 1, 2)
	w.transact(0, 0, 0, 0b011, nil, 0)
}

// warmUp gives node 0 a commit record and a complete store.
func (w *world) warmUp() {
	w.play(0, putOf(0, expiring), healthy)
	w.play(0, removalOf(false, everything), healthy)
}

// strandFloor writes both keys, and leaves the commit record of a flush on node 0 alone.
func (w *world) strandFloor() {
	w.play(0, putOf(0, 10), healthy)
	w.play(0, putOf(1, 20), healthy)
	w.play(0, removalOf(true, 0), network{0b111, 0b110, CommitKey(0)})
}

// floorRules lists the rules for floors. Each scene passes with its rule, and fails without it.
var floorRules = []struct {
	rules
	scene func(w *world)
}{
	{rules{name: "survivors are proposed again", survivorsIgnored: true}, func(w *world) {
		w.play(0, putOf(1, 10), healthy)
		w.warmUp()
	}},
	{rules{name: "the leader's store is complete"}, func(w *world) {
		w.play(1, putOf(1, 10), network{reach: 0b110})
		w.gone(1)
		w.warmUp()
	}},
	{rules{name: "keys that the store lacks survive"}, func(w *world) {
		w.warmUp()
		w.play(0, putOf(1, 10), network{0b111, 0b001, keyNames[1]})
		w.pool = nil
		w.warmUp()
	}},
	{rules{name: "a floor lies in the leader's round"}, func(w *world) {
		w.play(0, putOf(0, expiring), healthy)
		w.play(0, &op{kind: oAdd}, network{0b111, 0b110, keyNames[0]})
		w.gone(0)
		w.play(1, removalOf(false, w.ns[1].live.recs[0].At), network{reach: 0b110})
	}},
	{rules{name: "failed proposals are superseded"}, func(w *world) {
		w.warmUp()
		w.play(0, putOf(1, expiring), healthy)
		w.play(0, putOf(0, expiring+10), healthy)
		eviction := removalOf(false, everything)
		w.frozen = 0b001 // delays the survey
		w.play(0, eviction, healthy)
		w.advance(eviction)
		add := &op{kind: oAdd}
		w.full = 0b110
		w.play(0, add, healthy)
		w.advance(add)
		w.let(0b111, Accept, 0)
		w.full, w.frozen = 0, 0
		w.let(0b111, Accept, 0)
	}},
	{rules{name: "requests wait for a proposed floor"}, func(w *world) {
		w.warmUp()
		w.strandFloor()
		w.play(0, &op{kind: oAdd}, network{0b111, 0b110, CommitKey(0)})
		w.let(0b111, Accept, 0)
	}},
	{rules{name: "a floor waits for earlier requests"}, func(w *world) {
		w.play(0, putOf(0, 10), healthy)
		w.play(0, &op{kind: oAdd}, network{0b111, 0b110, keyNames[0]})
		w.play(0, removalOf(true, 0), network{0b111, 0b110, keyNames[0]})
		w.let(0b111, Accept, 0)
		w.play(0, &op{kind: oRead}, healthy)
	}},
	{rules{name: "a floor clears the leader's cache"}, func(w *world) {
		w.play(0, putOf(0, 10), healthy)
		w.play(0, removalOf(true, 0), healthy)
		w.play(0, &op{kind: oRead}, healthy)
	}},
	{rules{name: "a failed floor ends the round"}, func(w *world) {
		w.warmUp()
		w.strandFloor()
		w.full = 0b110
		w.let(0b111, Accept, 0)
		w.full = 0
		w.play(0, &op{kind: oAdd}, healthy)
		w.gone(0)
		w.transact(0, 0, 0, 0b011, nil, 0)
	}},
	{rules{name: "the first commit record has no floor"}, func(w *world) {
		w.strandFloor()
		w.gone(0)
		w.play(1, &op{kind: oAdd}, network{reach: 0b110})
	}},
	{rules{name: "only chosen floors are swept", sweepsUnchosen: true}, func(w *world) {
		w.warmUp()
		w.play(0, putOf(0, 10), healthy)
		w.play(0, putOf(0, 20), network{reach: 0b101})
		w.pool = nil
		w.play(0, removalOf(true, 0), network{0b111, 0b110, CommitKey(0)})
		w.sync(&w.ns[0])
		w.gone(0)
		w.play(1, &op{kind: oRead, key: 1}, network{reach: 0b110})
		w.play(1, &op{kind: oRead}, network{reach: 0b011})
	}},
}

// Every scene for floors passes with all rules, and fails with its switch, if it has one.
func TestFloorRules(t *testing.T) {
	for _, r := range floorRules {
		passes := func(rules rules) bool {
			rules.removes = true
			w := sceneWorld(rules)
			r.scene(w)
			w.readEverywhere()
			return w.checkHistory() == ""
		}
		t.Run(r.name, func(t *testing.T) { checkRule(t, r.rules, passes) })
	}
}
