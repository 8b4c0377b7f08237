package sim

import (
	"cmp"
	"flag"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/replication/internal/core"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/register"
)

// The flags of every test binary that imports this package. RunSeeds applies them, and a test with
// its own loop over seeds reads Seed and Budget.
var (
	Seed = flag.Uint64("sim.seed", 0,
		"simulate only this seed, and log its setup and counters")
	seedCount = flag.Uint64("sim.seeds", 0,
		"simulate this many seeds instead of the test's default number")
	tracesEvents = flag.Bool("sim.trace", false, "print the events of each node, except gossip")
	Budget       = flag.Duration("budget", 0, "run new random seeds for this duration")
)

// LongSeeds is the number of seeds of TestSimulation in the long form of the tests; see package
// testform.
const LongSeeds = 500

// afterRandomFaults lets the timeouts and backoffs of overlapping faults end, and anti-entropy then
// visit all peers. Each pending move or recovery may compare the partitions again.
var afterRandomFaults = Overhead{Timers: 45 * time.Second, Comparisons: 4}

// Run injects faults, ends them, waits for the replicas to converge, and checks the invariants.
func (s *Cluster) Run() {
	s.InjectFaults(s.Setup.Length)
	// Each kind of fault has a random generator of its own. The numbers only tell them apart.
	if s.Setup.Exhausts {
		s.exhaustDisks(rand.New(rand.NewPCG(s.seed, 5)), s.Setup.Length)
	}
	if s.Setup.FailedDisks {
		s.failDisks(rand.New(rand.NewPCG(s.seed, 19)), s.Setup.Length)
	}
	if s.Setup.Caches {
		s.keepEvicting(rand.New(rand.NewPCG(s.seed, 17)))
	}

	s.Net.Run(s.Setup.Length)
	s.Ending = true
	s.Heal()
	convergence := s.BeginConvergence()
	missing := s.maxMissingBytes()
	// Let the last requests time out, and the delayed messages arrive.
	s.Net.Run(s.Setup.Length + s.Setup.scaled(Timeout+2*time.Second) + s.Setup.Late)
	if s.Setup.NewHistory != nil {
		s.RunFor(maxApplicationTimeout)
	}

	convergence.Await(missing, afterRandomFaults,
		func() string { return cmp.Or(s.Checker.Converged(), s.unreadableReplica()) })
	if s.Failure != "" {
		return
	}

	s.Checker.Final()
	for _, a := range s.apps {
		a.finish()
	}

	s.atomics.check(s)
	if s.bank != nil {
		s.finishWatching()
		s.bank.finish()
		return
	}

	// A quarter of the seeds also wait for the garbage collection of tombstones.
	if s.seed%4 == 0 && s.Setup.Deletes && !s.Setup.Off.Collect {
		s.collect()
	}
	if s.Setup.Expires && s.Failure == "" {
		s.expire()
	}

	s.finishWatching()
	// A node remembers a forwarded request for ServedFor, so it is idle only after that time.
	s.RunFor(core.ServedFor + Timeout)
	s.Checker.Idle()
}

// collect waits until all tombstones are purged, and checks that no deleted value is resurrected.
func (s *Cluster) collect() {
	began := s.Net.Now()
	for s.Failure == "" {
		left := s.Checker.remainingTombstone()
		if left == "" {
			break
		}
		if s.Net.Now() > began+4*time.Minute {
			s.Failf("a tombstone is left: %s", left)
		}
		s.RunFor(5 * time.Second)
	}
	if left := s.Checker.Converged(); left != "" {
		s.Failf("after tombstones were purged: %s", left)
	}
	s.Checker.Final()
}

// trace prints an event that n receives.
func (n *Node) trace(e env.Event) {
	at := fmt.Sprintf("%12v %s", n.Cluster.Net.Now(), n.ID)
	switch e.Kind {
	case env.EventMessage:
		m, err := env.DecodeMessage(e.Message)
		r, registerErr := register.DecodeMessage(m.Body)
		if err == nil && m.Kind == env.MsgRegister && registerErr == nil {
			fmt.Printf("%s <- %s register id=%x kind=%d round=%d of %s, last=%d version=%d\n",
				at, e.From, m.ID, r.Kind, r.Ballot.Round, r.Ballot.Node, r.Last.Round,
				r.Value.Version)
		} else if err == nil && m.Kind != env.MsgGossip {
			fmt.Printf("%s <- %s %v id=%x part=%d key=%q ack=%d flags=%x\n",
				at, e.From, m.Kind, m.ID, m.Part, m.Key, m.Ack, m.Flags)
		}

	case env.EventWork:
		if w := e.Work; w.Job != replica.JobBuildTrees && w.Job != replica.JobScanTombstones {
			fmt.Printf("%s work %q for %d part=%d key=%q durable=%v err=%v %s\n", at, w.Name(),
				w.For, w.Part, w.Key, w.Result.Durable, w.Result.Err,
				DescribeObject(w.Result.Object))
		}

	case env.EventLink:
		fmt.Printf("%s link to %s up=%v\n", at, e.From, e.Up)
	}
}

// Simulate creates the cluster of a seed and calls Run. The caller checks Failure.
func Simulate(t testing.TB, seed uint64, change func(*Setup)) *Cluster {
	s := New(t, seed, func(c *Setup) {
		if change != nil {
			change(c)
		}
		// Most seeds run the shards of a node in any order, and in batches; see interleaver.
		c.interleaves = seed%5 != 0 // the other seeds test Core.Step
	})
	s.Run()
	if s.Setup.Watches {
		s.checkRestoredWatcher()
		s.CheckRanges()
	}
	return s
}

// String describes the setup of the cluster.
func (s *Cluster) String() string {
	return fmt.Sprintf("%+v", s.Setup)
}

// RunSeeds simulates seeds, repeats those that are multiples of repeatEvery, and logs and returns
// the summed counters. Seeds run on all processors, so change must not modify anything but its
// argument. A repeated seed must give the same trace. label names the simulation in the log lines
// that begin with "proof:", which cmd/kvprove reads.
func RunSeeds(t *testing.T, label string, seeds, repeatEvery uint64,
	change func(*Setup)) map[string]int64 {
	if *Seed != 0 {
		s := Simulate(Concurrent(t), *Seed, withLinks(*Seed, withFailedDisks(*Seed, change)))
		t.Logf("%v\n%v\ntrace %x", s, s.Counters, s.Net.Hash())
		if s.Failure != "" {
			t.Fatal(s.Failure)
		}
		return s.Counters
	}

	began := time.Now()
	first := uint64(1)
	if isRace() {
		seeds = min(seeds, 2) // two workers are enough to expose shared state
	}
	if *seedCount > 0 {
		seeds = *seedCount
	}

	if *Budget > 0 {
		first = uint64(began.UnixNano())
		seeds = 1 << 62
		repeatEvery = 64
	}

	var mu sync.Mutex
	var started atomic.Uint64
	var workers sync.WaitGroup
	total := map[string]int64{}
	for range runtime.GOMAXPROCS(0) {
		workers.Go(func() {
			for !t.Failed() && (*Budget == 0 || time.Since(began) < *Budget) {
				seed := first + started.Add(1) - 1
				if seed >= first+seeds {
					return
				}
				counters := runSeed(t, seed, seed%repeatEvery == 0, change)
				mu.Lock()
				for name, n := range counters {
					total[name] += n
				}
				mu.Unlock()
			}
		})
	}

	workers.Wait()
	if t.Failed() {
		t.FailNow()
	}

	// A fault that no seed reaches tests nothing, so check that the seeds have covered tiering and
	// batches of events. A stub is the local part of an object whose values are in the object
	// store. Only quorum writes read stubs, so a linearizable workload needs none.
	lacksStubs := total["stubs read"] == 0 && total["atomic requests"]+total["transfers"] == 0
	if total["seeds"] >= LongSeeds && (lacksStubs || total["object stores away"] == 0) {
		t.Error("no cluster had an object store")
	}
	if total["seeds"] >= 4 && total["steps with several events"] == 0 {
		t.Error("no events were delivered in a batch")
	}
	for _, name := range slices.Sorted(maps.Keys(total)) {
		t.Logf("proof: %s %s %d", label, name, total[name])
	}
	return total
}

// runSeed simulates one seed and returns its counters. With twice, a second run must give the same
// trace.
func runSeed(t *testing.T, seed uint64, twice bool, change func(*Setup)) map[string]int64 {
	// A panic, such as that of a failed assertion, ends the process and the other seeds with it.
	defer func() {
		if fault := recover(); fault != nil {
			panic(fmt.Sprintf("%v\nrepeat: %s", fault, RepeatCommand(t, seed)))
		}
	}()

	change = withLinks(seed, withFailedDisks(seed, change))
	s := Simulate(Concurrent(t), seed, change)
	if s.Failure != "" {
		t.Errorf("seed %d: %s\nrepeat: %s\n%v", seed, s.Failure, RepeatCommand(t, seed), s)
		return nil
	}

	if twice {
		if again := Simulate(Concurrent(t), seed, change); again.Net.Hash() != s.Net.Hash() {
			t.Errorf("seed %d is not deterministic: the second run has a different trace", seed)
		}
		s.Counters["seeds run twice"]++
	}

	s.Counters["seeds"]++
	s.Counters["virtual seconds"] += int64(s.Net.Now().Seconds())
	s.Counters["messages"] += int64(s.Net.Delivered)
	return s.Counters
}

// RepeatCommand returns the command that runs one seed of a test from the root of the module. It
// includes the build tags, because the number of partitions changes what a seed does.
func RepeatCommand(t testing.TB, seed uint64) string {
	tags := ""
	dir := "replication/internal/core"
	if info, ok := debug.ReadBuildInfo(); ok {
		dir = strings.TrimSuffix(strings.TrimPrefix(info.Path, "kvd/"), ".test")
	}
	if list := buildSetting("-tags"); list != "" {
		tags = " -tags " + list
	}
	return fmt.Sprintf("go test%s ./%s -run '%s$' -sim.seed=%d", tags, dir, t.Name(), seed)
}

// isRace reports whether the race detector is enabled.
func isRace() bool { return buildSetting("-race") == "true" }

// buildSetting returns the value of a flag with which the test binary was built, or "".
func buildSetting(flag string) string {
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, setting := range info.Settings {
			if setting.Key == flag {
				return setting.Value
			}
		}
	}
	return ""
}

// Main runs the tests of a package that has simulations. Call it from TestMain.
func Main(m *testing.M) {
	// Simulations allocate a lot and keep little, so the default setting collects all the time.
	debug.SetGCPercent(800)
	// The runtime never unmaps its heap, and a 32-bit process needs address space for memtables
	// too.
	debug.SetMemoryLimit(min(2<<30, math.MaxInt/2))
	m.Run()
}
