package frontendtest

import (
	"flag"
	"fmt"
	"hash/maphash"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/anishathalye/porcupine"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
)

var (
	onlySeed   = flag.Uint64("sim.seed", 0, "run TestLinearizable with this seed only")
	timeBudget = flag.Duration("budget", 0, "go on with fresh seeds for so long")
)

// keyLifetime is how long clients use one set of keys. Short histories are cheap to check.
const keyLifetime = 3 * time.Second

// workload has the requests that clients draw from. "#" is the current number of the keys, "?" a
// value that is used only once and "$seen" the value that the client has just read. Keys a are
// counters and registers, b locks, c hashes.
var workload = map[protocol][]string{
	viaRedis: {
		"GET a#", "SET a# ?", "INCR a#", "INCRBYFLOAT a# 2", "GETSET a# ?", "SET a# ? IFEQ $seen", "GETDEL a#",
		"MULTI; INCR a#; INCRBY a# 10", "WATCH; SET a# ?",
		"GET b#", "SET b# ? NX PX 2h:ms", "SETNX b# ?", "APPEND b# x", "EVAL $script 1 b# $seen", "DEL b#",
		"HGETALL c#", "HINCRBY c# n 1", "HSET c# f ?", "HSETNX c# g ?", "HDEL c# g",
	},
	viaMemcached: {
		"get a#", "set a# ?", "incr a# 1", "decr a# 1", "cas a# ? $version", "replace a# ?",
		"get b#", "add b# ?", "append b# y", "delete b#",
	},
	viaHTTP: {
		"GET a#", "PUT a# ?", "PUT a# ? If-Match:$version", "DELETE a# If-Match:$version",
		"GET b#", "PUT b# ? If-None-Match:*", "DELETE b# If-Match:*",
	},
}

var readCommand = map[protocol]string{viaRedis: "GET", viaMemcached: "gets", viaHTTP: "GET"}

// maxSteps bounds the search for a linearization of one history, which is exponential in the number of
// requests with an unknown outcome. Unlike a timeout, it does not depend on the load of the machine.
// Histories of this workload usually take fewer than 1,000 steps.
const maxSteps = 1_000_000

// checkHistory checks the history of one key. It returns porcupine.Unknown after limit steps of the model.
//
// The model is deterministic, so that all steps cost about the same: a request with an unknown outcome
// always takes effect. If it was in fact lost, it can be ordered after all other requests, because it
// never returns.
func checkHistory(ops []porcupine.Operation, limit int) porcupine.CheckResult {
	steps, seed := 0, maphash.MakeSeed()
	model := porcupine.Model{
		Init: func() any { return state{} },
		Step: func(s, input, output any) (bool, any) {
			if steps++; steps > limit {
				return false, s // the search backtracks to its start and ends
			}
			possible := s.(state).afterRequest(input.(request), output.(response))
			if len(possible) == 0 {
				return false, s
			}
			return true, possible[len(possible)-1] // the last state has all effects
		},
		Hash: func(s any) uint64 { return maphash.Comparable(seed, s.(state)) },
	}
	switch {
	case porcupine.CheckOperations(model, ops):
		return porcupine.Ok
	case steps > limit:
		return porcupine.Unknown
	}
	return porcupine.Illegal
}

func TestCheckHistory(t *testing.T) {
	op := func(line string, r reply, call, ret int64) porcupine.Operation {
		return porcupine.Operation{Input: request{commands: []command{{protocol: viaRedis, line: line}}},
			Output: response{replies: []reply{r}}, Call: call, Return: ret}
	}
	for _, c := range []struct {
		increments int // with an unknown outcome
		read       string
		want       porcupine.CheckResult
	}{
		{2, "nil", porcupine.Ok}, {2, "1", porcupine.Ok}, {2, "2", porcupine.Ok},
		{2, "3", porcupine.Illegal}, {60, "61", porcupine.Unknown},
	} {
		ops := slices.Repeat([]porcupine.Operation{op("INCR a", reply{outcome: unknown}, 1, math.MaxInt64)},
			c.increments)
		if got := checkHistory(append(ops, op("GET a", reply{text: c.read}, 2, 3)), 1000); got != c.want {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}

// history collects the requests of clients and their responses.
type history struct {
	began  time.Time
	isOver atomic.Bool // clients stop

	mu     sync.Mutex
	clock  int64 // orders calls and returns, many of which happen at one simulated instant
	ofKey  map[string][]porcupine.Operation
	counts map[string]int
}

func (h *history) tick() int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.clock++
	return h.clock
}

func (h *history) count(what string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.counts[what]++
}

// do sends a request and records it.
func (h *history) do(c *connection, q request) response {
	op := porcupine.Operation{Input: q, Call: h.tick(), Metadata: time.Since(h.began)}
	r := c.do(q)
	op.Output, op.Return = r, h.tick()
	switch isRead := slices.Contains([]string{"GET", "get", "gets", "HGETALL"}, q.commands[0].name()); {
	case r.has(unknown) && !isRead:
		h.count("unknown")
		op.Return = math.MaxInt64 // it may take effect at any later time
	case !r.has(executed):
		h.count("not executed")
		return r
	default:
		h.count("executed by " + string(c.protocol))
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	key := q.commands[0].keys()[0]
	h.ofKey[key] = append(h.ofKey[key], op)
	return r
}

// runClient sends random requests to random nodes until the end.
func (h *history) runClient(c *simCluster, p protocol, id int, rng *rand.Rand) {
	var conn *connection
	for n := 0; !h.isOver.Load(); n++ {
		time.Sleep(time.Duration(rng.IntN(150)) * time.Millisecond)
		if conn == nil || conn.err != nil || rng.IntN(20) == 0 {
			if conn = c.process(rng.IntN(len(c.disks))).dial(p); conn == nil {
				continue
			}
		}
		line := strings.NewReplacer("#", fmt.Sprint(int(time.Since(h.began)/keyLifetime)),
			"?", fmt.Sprint((id+1)*10_000_000+n*1000)).Replace(workload[p][rng.IntN(len(workload[p]))])
		h.runRequest(conn, line)
	}
}

// runRequest sends one line of the workload, after the read that it depends on.
func (h *history) runRequest(conn *connection, line string) {
	var q request
	for part := range strings.SplitSeq(line, "; ") {
		if part == "MULTI" || part == "WATCH" {
			q.isMulti, q.hasWatch = true, part == "WATCH"
			continue
		}
		q.commands = append(q.commands, command{protocol: conn.protocol, line: part})
	}
	first := &q.commands[0]
	key := first.keys()[0]
	if q.hasWatch && conn.call("WATCH "+key).outcome != executed {
		return
	}
	if q.hasWatch || strings.Contains(line, "$version") || strings.Contains(line, "$seen") {
		read := command{protocol: conn.protocol, line: readCommand[conn.protocol] + " " + key}
		r := h.do(conn, request{commands: []command{read}}).replies[0]
		if r.outcome != executed || r.text == "nil" {
			if q.hasWatch {
				conn.call("UNWATCH")
			}
			return
		}
		first.line = strings.ReplaceAll(first.line, "$seen", r.text)
		first.version, first.seen, q.watched = conn.version, r.text, r.text
	}
	h.do(conn, q)
}

// nemesis causes the faults of one run.
type nemesis struct {
	*simCluster
	rng      *rand.Rand
	usual    simnet.Faults
	refusals atomic.Uint64 // one in so many store calls is refused; 0: none
	calls    atomic.Uint64
}

func (n *nemesis) inject(int, storeCall) *fault {
	if every := n.refusals.Load(); every > 0 && n.calls.Add(1)%every == 0 {
		return overloaded
	}
	return nil
}

// disturbances begin a fault at a node and return what ends it.
var disturbances = map[string]func(n *nemesis, node int) (end func()){
	"crash": func(n *nemesis, node int) func() {
		n.kill(node, n.rng, []vfs.CrashMode{vfs.KeepAll, vfs.KeepNone, vfs.Torn}[n.rng.IntN(3)])
		return func() { n.start(node) }
	},
	"stall": func(n *nemesis, node int) func() {
		p := n.process(node)
		n.change(func() { p.isStalled = true })
		return func() { n.change(func() { p.isStalled = false }) }
	},
	"partition": func(n *nemesis, node int) func() {
		n.change(func() {
			for _, p := range n.processes {
				n.net.Cut(p.name, n.processes[node].name)
				n.net.Cut(n.processes[node].name, p.name)
			}
		})
		return func() { n.change(n.net.Heal) }
	},
	"one-way cut": func(n *nemesis, node int) func() {
		n.change(func() { n.net.Cut(n.processes[node].name, n.processes[(node+1)%len(n.processes)].name) })
		return func() { n.change(n.net.Heal) }
	},
	"loss and delay": func(n *nemesis, _ int) func() {
		n.change(func() { n.net.Faults = simnet.Faults{Jitter: 60 * time.Millisecond, Loss: 0.03, Double: 0.05} })
		return func() { n.change(func() { n.net.Faults = n.usual }) }
	},
	"overload": func(n *nemesis, _ int) func() {
		n.refusals.Store(uint64(3 + n.rng.IntN(3)))
		return func() { n.refusals.Store(0) }
	},
}

// run causes each disturbance once, in random order. A third of them overlap with the next one.
func (n *nemesis) run(h *history) {
	names := slices.Sorted(maps.Keys(disturbances))
	n.rng.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
	var ends []func()
	for i, name := range names {
		h.count(name)
		ends = append(ends, disturbances[name](n, n.rng.IntN(len(n.disks))))
		time.Sleep(time.Duration(1500+n.rng.IntN(5000)) * time.Millisecond)
		if n.rng.IntN(3) > 0 || len(ends) > 1 || i == len(names)-1 {
			for _, end := range ends {
				end()
			}
			ends = nil
			time.Sleep(time.Duration(n.rng.IntN(1500)) * time.Millisecond)
		}
	}
}

// simulate runs clients of all protocols through the faults of a seed. At the end it reads every
// key once more, so that a lost write shows.
func simulate(t *testing.T, seed uint64) *history {
	n := &nemesis{rng: rand.New(rand.NewPCG(seed, 0))}
	n.simCluster = startCluster(t, seed, 3+int(seed%3/2)*2, n.inject)
	n.usual = simnet.Faults{Jitter: time.Duration(1+n.rng.IntN(8)) * time.Millisecond}
	n.change(func() { n.net.Faults = n.usual })
	h := &history{began: time.Now(), ofKey: map[string][]porcupine.Operation{}, counts: map[string]int{}}
	var clients sync.WaitGroup
	for id, p := range []protocol{viaRedis, viaRedis, viaRedis, viaRedis, viaMemcached, viaMemcached, viaHTTP} {
		clients.Go(func() { h.runClient(n.simCluster, p, id, rand.New(rand.NewPCG(seed, uint64(id+1)))) })
	}
	n.run(h)
	h.isOver.Store(true)
	clients.Wait()
	time.Sleep(2 * time.Second)
	conn := n.process(0).dial(viaRedis)
	for _, key := range slices.Sorted(maps.Keys(h.ofKey)) {
		read := command{protocol: viaRedis, line: map[bool]string{false: "GET ", true: "HGETALL "}[key[0] == 'c'] + key}
		if r := h.do(conn, request{commands: []command{read}}); !r.has(executed) {
			t.Errorf("%v after all faults have ended: %v", read, r)
		}
	}
	return h
}

func (h *history) check(t *testing.T, seed uint64) {
	for _, key := range slices.Sorted(maps.Keys(h.ofKey)) {
		ops := h.ofKey[key]
		result := checkHistory(ops, maxSteps)
		if result == porcupine.Ok {
			continue
		}
		var lines []string
		for _, op := range ops {
			lines = append(lines, fmt.Sprintf("%v [%d, %d] %v -> %v", op.Metadata, op.Call, op.Return,
				op.Input.(request).commands, op.Output))
		}
		problem := "is not linearizable"
		if result == porcupine.Unknown {
			problem = fmt.Sprintf("is inconclusive: the check gave up after %d steps", maxSteps)
		}
		t.Fatalf("the history of %s %s; repeat the faults with -sim.seed=%d\n%s", key, problem, seed,
			strings.Join(lines, "\n"))
	}
	for p := range workload {
		if h.counts["executed by "+string(p)] < 10 {
			t.Errorf("hardly any %s request was executed", p)
		}
	}
	for _, what := range slices.Sorted(maps.Keys(h.counts)) {
		t.Logf("proof: frontends %s %d", what, h.counts[what])
	}
}

// Clients of all three protocols share keys on a cluster that suffers crashes, stalls, partitions,
// message loss and overload. A seed fixes the faults and the requests. The order of goroutines
// within one simulated instant is up to the scheduler, so a failure may take a few runs to repeat.
func TestLinearizable(t *testing.T) {
	t.Parallel()
	run := func(t *testing.T, seed uint64) {
		synctest.Test(t, func(t *testing.T) { simulate(t, seed).check(t, seed) })
	}
	first, last := uint64(1), uint64(2)
	switch {
	case *timeBudget > 0:
		for began := time.Now(); time.Since(began) < *timeBudget; {
			run(t, rand.Uint64())
		}
		return
	case *onlySeed != 0:
		first, last = *onlySeed, *onlySeed
	case testing.Short():
		t.Skip("a seed takes about a second")
	case isLong:
		last = 8
	}
	for seed := first; seed <= last; seed++ {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			run(t, seed)
		})
	}
}

// go-redis gives up after 5 s and repeats the command, so an INCR would count twice. With two nodes
// the survivor has no quorum, which it has to report as quickly.
func TestRepliesWhenPeerDies(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for _, nodes := range []int{2, 3} {
		synctest.Test(t, func(t *testing.T) {
			c := startCluster(t, 1, nodes, func(int, storeCall) *fault { return nil })
			survivor, isDead := c.process(0), make(chan struct{})
			var clients sync.WaitGroup
			for i := range 24 {
				p := []protocol{viaRedis, viaRedis, viaMemcached, viaHTTP}[i%4]
				line := fmt.Sprintf([]string{"INCR a%d", "HINCRBY c%d n 1", "add b%d 1", "PUT a%d 1"}[i%4], i)
				conn := survivor.dial(p)
				if r := conn.call(line); r.outcome != executed {
					t.Fatalf("%s: %v", line, r)
				}
				clients.Go(func() {
					<-isDead
					var r reply
					for range 2 {
						began := time.Now()
						if r = conn.call(line); time.Since(began) > 3*time.Second {
							t.Errorf("%d nodes: %s took %v: %v", nodes, line, time.Since(began), r)
						}
					}
					if nodes > 2 && r.outcome != executed {
						t.Errorf("%d nodes: the second %s: %v", nodes, line, r)
					}
				})
			}
			c.kill(1, nil, vfs.KeepAll)
			close(isDead)
			clients.Wait()
		})
	}
}
