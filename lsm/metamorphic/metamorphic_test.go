package metamorphic

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
)

var (
	seedFlag   = flag.Uint64("metamorphic.seed", 0, "run this seed only")
	opsFlag    = flag.Int("metamorphic.ops", 800, "operations of each seed")
	shrinkFlag = flag.Duration("metamorphic.shrink", shrinkTime, "time limit for shrinking a failing list")
	replayFlag = flag.String("metamorphic.replay", "", "replay the list in this file only")
)

// seedsShort is the number of fixed seeds.
const seedsShort = 4

// allSeeds reports whether all fixed seeds run. Otherwise only as many run as the deep tree needs.
func allSeeds() bool {
	return testform.IsLong() && !testform.Race
}

// plansRandom is the number of random plans for each seed, in addition to fixedPlans.
const plansRandom = 2

const shrinkTime = time.Minute

const everyLevel = 1<<7 - 1 // one bit per level

// TestMetamorphic replays random lists under many options, and compares every result with the model. A failing list is
// shrunk, saved, and printed with the command that replays it.
func TestMetamorphic(t *testing.T) {
	if *replayFlag != "" {
		replayFile(t, *replayFlag)
		return
	}
	first, n := uint64(1), uint64(seedsShort)
	if !allSeeds() {
		n = max(1, n/10)
	}
	if *seedFlag != 0 {
		first, n = *seedFlag, 1
	}
	began := time.Now()
	var all stats
	seeds := int64(0)
	// One list does not always make the "deep" plan use every level, so add seeds until it has.
	for seed := first; seed < first+n ||
		*seedFlag == 0 && seed < first+seedsShort && all.levels["deep"] != everyLevel; seed++ {
		runSeed(t, seed, &all)
		seeds++
	}
	fresh := rand.New(rand.NewPCG(uint64(began.UnixNano()), 0))
	for time.Since(began) < *budget && *seedFlag == 0 {
		runSeed(t, fresh.Uint64()>>16, &all)
		seeds++
	}
	count(t, "operations", all.operations)
	count(t, "recoveries", all.recoveries)
	t.Logf("%d seeds; %d losses of power, after %d of them there was less than before", seeds,
		all.crashes, all.lost)
	t.Logf("%d checks found remote SSTables; %d files were reopened", all.remote, all.reopens)
	t.Logf("%d value files were rewritten; %d opens without separation found some", all.valueRewrites, all.inherited)
	if *seedFlag == 0 {
		checkCoverage(t, &all)
	}
}

// checkCoverage fails if the fixed plans do not produce the extreme tree shapes that they are meant to, or if no crash
// lost any data.
func checkCoverage(t *testing.T, f *stats) {
	if got := f.levels["deep"]; got != everyLevel {
		t.Errorf("the deep tree used the levels %07b", got)
	}
	if got := f.levels["flat"+withoutIngestion]; got&^(1|1<<6) != 0 {
		t.Errorf("the flat tree used the levels %07b", got)
	}
	if f.reopens == 0 {
		t.Error("MaxOpenFiles never caused a file to be reopened")
	}
	if f.inherited == 0 {
		t.Error("value files were never opened without SeparateValues")
	}
	if f.lost == 0 && allSeeds() {
		t.Error("no loss of power lost anything")
	}
}

func plansOf(seed uint64) []plan {
	plans := fixedPlans()
	r := rand.New(rand.NewPCG(seed, 2))
	for i := range plansRandom {
		plans = append(plans, randomPlan(r, fmt.Sprint("drawn", i)))
	}
	return plans
}

// runSeed replays one list under all plans, several at a time.
func runSeed(t *testing.T, seed uint64, f *stats) {
	t.Helper()
	ops, plans := generate(seed, *opsFlag), plansOf(seed)
	repeat := fmt.Sprintf("-metamorphic.seed=%d -metamorphic.ops=%d", seed, *opsFlag)
	if m := runPlans(ops, plans, repeat, f); m != nil {
		report(t, ops, m, nil, repeat)
	}
}

// runPlans returns the first mismatch of any plan. It does not wait for the other replays, because the same bug may
// make them hang.
func runPlans(ops []op, plans []plan, repeat string, f *stats) *mismatch {
	watchdog := time.AfterFunc(5*time.Minute, func() {
		buf := make([]byte, 1<<20)
		panic(fmt.Sprintf("a replay hangs: %s\n%s", repeat, buf[:runtime.Stack(buf, true)]))
	})
	defer watchdog.Stop()
	trace := runModel(ops)
	type outcome struct {
		stats
		mismatch *mismatch
	}
	outcomes := make(chan outcome, len(plans))
	turn := make(chan struct{}, 2*runtime.GOMAXPROCS(0)) // replays also block
	go func() {
		for _, p := range plans {
			turn <- struct{}{}
			go func() {
				defer func() { <-turn }()
				var o outcome
				o.mismatch = replay(ops, trace, p, nil, &o.stats)
				outcomes <- o
			}()
		}
	}()
	for range plans {
		o := <-outcomes
		if f.add(&o.stats); o.mismatch != nil {
			return o.mismatch
		}
	}
	return nil
}

// report shrinks a failing list, saves it, and prints the command that replays it.
func report(t *testing.T, ops []op, m *mismatch, wrap func(*lsm.DB) database, repeat string) {
	t.Helper()
	if flag.Lookup("test.failfast").Value.String() == "true" { // cmd/kvprove needs only the result
		t.Fatalf("%v\nrepeat: %s", m, repeat)
	}
	t.Logf("shrinking the failure of %s", repeat) // visible with -v even if the test times out
	short, p := shrinkFailure(ops, m, wrap, *shrinkFlag)
	last := failure(short, p, wrap, triesOnce)
	if last == nil {
		last = m // the failure is intermittent
	}
	var list strings.Builder
	fmt.Fprintln(&list, p)
	for _, o := range short {
		fmt.Fprintln(&list, o)
	}
	file := filepath.Join(t.ArtifactDir(), "metamorphic.txt")
	if err := os.WriteFile(file, []byte(list.String()), 0o600); err != nil {
		t.Error(err)
	}
	if dir, err := os.MkdirTemp("", "metamorphic"); err == nil { // outlives the test
		kept := filepath.Join(dir, "list.txt")
		if os.WriteFile(kept, []byte(list.String()), 0o600) == nil {
			file = kept
		}
	}
	t.Fatalf("%v\nshrunk from %d ops to %d:\n%s\t%v\nrepeat: go test ./lsm/metamorphic "+
		"-run 'TestMetamorphic$' -metamorphic.replay=%s\nor as it was found: %s",
		m, len(ops), len(short), list.String(), last, file, repeat)
}

// Some failures depend on the timing of background work, and need several attempts to reproduce.
const triesOnce, triesFlaky = 1, 10

func failure(ops []op, p plan, wrap func(*lsm.DB) database, tries int) *mismatch {
	trace := runModel(ops)
	for range tries {
		if m := replay(ops, trace, p, wrap, new(stats)); m != nil {
			return m
		}
	}
	return nil
}

// shrinkFailure returns a short list that still fails. It also reduces the plan to one set of options if that is
// enough.
func shrinkFailure(
	ops []op, m *mismatch, wrap func(*lsm.DB) database, within time.Duration,
) ([]op, plan) {
	p, tries := m.plan, triesOnce
	if m.at < len(ops) {
		ops = ops[:m.at+1]
	}
	for range 3 {
		if failure(ops, p, wrap, 1) == nil {
			tries = triesFlaky
		}
	}
	for i, s := range p.sets {
		one := plan{fmt.Sprintf("%s.%d", p.name, i), []settings{s}}
		if len(p.sets) > 1 && failure(ops, one, wrap, tries) != nil {
			p = one
			break
		}
	}
	fails := func(ops []op) bool { return failure(ops, p, wrap, tries) != nil }
	return shrink(ops, fails, within), p
}

func replayFile(t *testing.T, name string) {
	text, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	ops, err := parseOps(string(text))
	if err != nil {
		t.Fatal(err)
	}
	plans, err := parsePlans(string(text))
	if err != nil {
		t.Fatal(err)
	}
	if len(plans) == 0 {
		plans = fixedPlans()
	}
	for i, result := range runModel(ops).history {
		t.Logf("%4d %s: %s", i+1, ops[i], result)
	}
	for _, p := range plans {
		if m := failure(ops, p, nil, triesFlaky); m != nil {
			t.Errorf("%v", m)
		}
	}
}
