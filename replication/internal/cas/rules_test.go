package cas

import (
	"flag"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

var budget = flag.Duration("budget", 0, "go on with fresh schedules for so long")

// checkHistory checks that the history of each key is linearizable and that its versions increase. It
// returns the kind of violation, or "".
func (w *world) checkHistory() string {
	if w.r.transacts {
		return w.checkSerializable()
	}
	for k := range int8(keys) {
		var h []*op
		for _, o := range w.ops {
			if o.key == k && (o.done || o.r.IsProposed) {
				h = append(h, o)
				w.stats.ops++
				if o.done {
					w.stats.done++
				}
			}
		}
		for _, a := range h {
			for _, b := range h {
				if !a.done || !b.done || a.end >= b.begin || a.ver == 0 || b.ver == 0 {
					continue
				}
				if b.ver < a.ver || b.ver == a.ver && b.r.IsProposed && b.ok {
					return "version"
				}
			}
		}
		if !isLinearizable(h) {
			return "order"
		}
	}
	return ""
}

type point struct {
	mask uint32
	val  int
}

func isLinearizable(h []*op) bool {
	var must uint32
	for i := range h {
		if h[i].done {
			must |= 1 << i
		}
	}
	tried := map[point]bool{}
	var try func(p point) bool
	try = func(p point) bool {
		if p.mask&must == must {
			return true
		}
		if tried[p] {
			return false
		}
		tried[p] = true
		first := 1 << 30
		for i := range h {
			if p.mask&(1<<i) == 0 && h[i].done {
				first = min(first, h[i].end)
			}
		}
		for i, o := range h {
			if p.mask&(1<<i) != 0 || o.begin > first {
				continue
			}
			if val, fits := o.after(p.val); fits && try(point{p.mask | 1<<i, val}) {
				return true
			}
		}
		return false
	}
	return try(point{})
}

// after returns the value after applying o to val, and whether that is consistent with o's
// response.
func (o *op) after(val int) (next int, fits bool) {
	switch o.kind {
	case oPut:
		return o.y, true
	case oCas:
		switch {
		case val == o.x && (!o.done || o.ok):
			return o.y, true
		case !o.done:
			return val, true
		}
		return val, !o.ok && val == o.res && val != o.x
	case oAdd:
		return val + 1, !o.done || val+1 == o.res
	case oDel:
		return 0, true
	}
	return val, o.res == val
}

// ruleSets lists the protocol rules, each with the switch that disables it, if it has one. seen is
// the approximate number of failures in 100,000 random schedules without the rule. It is 0 if the
// rule has a scene, or if other rules almost always mask its absence.
var ruleSets = []struct {
	rules
	seen int
}{
	{rules{name: "a promise is answered before it is synced", promiseUnsynced: true}, 0},
	{rules{name: "an acceptance is answered before it is synced", acceptUnsynced: true}, 100},
	{rules{name: "a record is told before the promise is synced", learnUnsynced: true}, 0},
	{rules{name: "a restarted node may use its round again", leaderIsNode: true}, 0},
	{rules{name: "an acceptance below the promise", lateAccept: true}, 3000},
	{rules{name: "a read skips the Confirm"}, 0},
	{rules{name: "a failed condition skips the Confirm"}, 0},
	{rules{name: "a read returns what is not on a majority"}, 0},
	{rules{name: "a copy counts as a vote", copiesVote: true}, 0},
	{rules{name: "a lost disk votes at once", lostVotes: true}, 300},
	{rules{name: "a lost disk covers without a promise", lostUnfenced: true}, 0},
	{rules{name: "a lost disk counts itself", lostWithItself: true}, 40},
	{rules{name: "a restored disk votes", restoredVotes: true}, 40},
	{rules{name: "a restored disk keeps its records", restoredKeeps: true}, 0},
	{rules{name: "a move: the old owners decide alone", acceptOldOnly: true}, 180},
	{rules{name: "a move: nobody covers", skipsRecovery: true}, 130},
	{rules{name: "a move: newcomers count themselves", recoveryCountsItself: true}, 90},
	{rules{name: "a move: promises stay behind", recoveryWithoutPromise: true}, 70},
	{rules{name: "a move: stamps are ignored", epochsIgnored: true}, 0},
	{rules{name: "a move: a round outlives the stamp", keepRound: true}, 0},
	{rules{name: "forgotten when a majority holds the deletion", forgetAtMajority: true}, 90},
	{rules{name: "a late acceptance after forgetting", acceptNoGen: true}, 0},
	{rules{name: "a late copy after forgetting", pushNoGen: true}, 0},
	{rules{name: "responses from before and after a purge"}, 0},
	{rules{name: "what was known in an earlier round"}, 0},
	{rules{name: "copies below the promise are refused", mergeRefused: true}, 0},
}

// With all rules enabled, every random schedule is linearizable. -budget runs fresh seeds instead.
func TestSchedules(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	first, runs := uint64(1), uint64(3000)
	if testing.Short() {
		runs = 500
	}
	began := time.Now()
	if *budget > 0 {
		first, runs = uint64(began.UnixNano()), 1<<62
	}
	var st stats
	seeds := uint64(0)
	for seed := first; seed < first+runs && (*budget == 0 || time.Since(began) < *budget); seed++ {
		for _, how := range []func(uint64, rules, *stats) string{run, story} {
			for _, r := range []rules{{}, {readsOwnStore: true}} {
				if fault := how(seed, r, &st); fault != "" {
					t.Fatalf("seed %d, own store %v: %s", seed, r.readsOwnStore, fault)
				}
			}
		}
		seeds++
	}
	t.Logf("%d seeds: %+v", seeds, st)
}

// Every scene passes with all rules. Every rule with a switch is necessary: without it, a scene or a
// random schedule fails.
func TestRules(t *testing.T) {
	for _, r := range ruleSets {
		if scenes[r.name] != nil {
			t.Run(r.name, func(t *testing.T) {
				if fault := scene(r.name, rules{}); fault != "" {
					t.Errorf("the scene fails with the rule: %s", fault)
				}
				if r.hasSwitch() && scene(r.name, r.rules) == "" {
					t.Error("the scene passes without the rule")
				}
			})
			continue
		}
		if r.seen == 0 || r.seen < 1000 && *budget == 0 {
			continue // a failure is too rare to find in a normal run
		}
		var st stats
		at, maximum := uint64(1), uint64(1_000_000/r.seen)
		for run(at, r.rules, &st) == "" && story(at, r.rules, &st) == "" && at < maximum {
			at++
		}
		t.Logf("%s: schedule %d", r.name, at)
		if at == maximum {
			t.Errorf("%s: %d schedules are right without the rule", r.name, maximum)
		}
	}
}
