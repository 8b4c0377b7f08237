package frontendtest

import (
	"fmt"
	"hash/maphash"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/anishathalye/porcupine"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
)

// This file checks that concurrent pipelines are linearizable across keys, with each connection's order.

const (
	orderKeys = 5
	// orderKeyLifetime is how long clients use one set of keys, which has a history of its own.
	orderKeyLifetime = 250 * time.Millisecond
	orderClients     = 5
)

// orderedOp is a command of a pipeline.
type orderedOp struct {
	verb  string // GET, SET or GETSET, in any case
	key   int
	value string
	reply reply

	id    int   // in its history
	after []int // the commands of its connection that must have taken effect before
}

func (op *orderedOp) isWrite() bool { return !strings.EqualFold(op.verb, "GET") }

func (op *orderedOp) hasRead() bool {
	return op.reply.outcome == executed && !strings.EqualFold(op.verb, "SET")
}

// orderState has the values of the keys, and a byte for each command that tells whether it has run.
type orderState struct {
	values [orderKeys]string
	hasRun string
}

// withoutLostWrites removes the writes with an unknown outcome that need not have taken effect, because nobody has
// read their unique values, or those of the writes behind them. The search is exponential in their number.
func withoutLostWrites(ops []porcupine.Operation) (kept []porcupine.Operation) {
	isSeen, isNeeded := map[string]bool{}, map[int]bool{}
	for _, op := range ops {
		isSeen[op.Input.(*orderedOp).reply.text] = true
	}
	for _, recorded := range slices.Backward(ops) {
		if op := recorded.Input.(*orderedOp); op.reply.outcome == executed || isSeen[op.value] || isNeeded[op.id] {
			kept = append(kept, recorded)
			for _, id := range op.after {
				isNeeded[id] = true
			}
		}
	}
	return kept
}

// checkOrder is checkHistory for several keys. No value is written twice, which allows two shortcuts: a value
// cannot be replaced before all of its reads, and the values that nobody has read need not be told apart.
func checkOrder(ops []porcupine.Operation) porcupine.CheckResult {
	type pair struct {
		key   int
		value string
	}
	readers := map[pair][]int{}
	for _, recorded := range ops {
		if op := recorded.Input.(*orderedOp); op.hasRead() {
			read := pair{op.key, op.reply.text}
			readers[read] = append(readers[read], op.id)
		}
	}

	steps, seed := 0, maphash.MakeSeed()
	model := porcupine.Model{
		Init: func() any {
			return orderState{[orderKeys]string{"nil", "nil", "nil", "nil", "nil"}, strings.Repeat("n", len(ops))}
		},
		Step: func(state, input, _ any) (bool, any) {
			s, op := state.(orderState), input.(*orderedOp)
			isPending := func(id int) bool { return id != op.id && s.hasRun[id] == 'n' }
			isEarly := slices.ContainsFunc(op.after, isPending) ||
				op.isWrite() && slices.ContainsFunc(readers[pair{op.key, s.values[op.key]}], isPending)
			if steps++; steps > 4*maxSteps || isEarly || (op.hasRead() && op.reply.text != s.values[op.key]) {
				return false, s
			}
			if op.isWrite() {
				s.values[op.key] = op.value
				if readers[pair{op.key, op.value}] == nil {
					s.values[op.key] = "unread"
				}
			}
			s.hasRun = s.hasRun[:op.id] + "y" + s.hasRun[op.id+1:]
			return true, s
		},
		Hash: func(s any) uint64 { return maphash.Comparable(seed, s.(orderState)) },
	}
	switch {
	case porcupine.CheckOperations(model, withoutLostWrites(ops)):
		return porcupine.Ok
	case steps > 4*maxSteps:
		return porcupine.Unknown
	}
	return porcupine.Illegal
}

// drawPipeline returns commands that suit each kind of step.
func drawPipeline(rng *rand.Rand, p protocol, newValue func() string) (ops []*orderedOp) {
	verbs := [][]string{{"GET"}, {"SET"}, {"GET", "SET"}, {"GET", "SET", "GETSET"}}[rng.IntN(4)]
	if p == viaMemcached {
		verbs = [][]string{{"get"}, {"set"}, {"get", "set"}}[rng.IntN(3)]
	}
	for range 2 + rng.IntN(6) {
		op := &orderedOp{verb: verbs[rng.IntN(len(verbs))], key: rng.IntN(orderKeys)}
		if op.isWrite() {
			op.value = newValue()
		}
		ops = append(ops, op)
	}
	return ops
}

// doPipeline sends a pipeline on the keys of an era, and records it. Two of the keys share a hash tag.
func (h *history) doPipeline(conn *connection, era string, ops []*orderedOp) {
	var lines []string
	for _, op := range ops {
		lines = append(lines, fmt.Sprintf("%s {%s-%d}%d %s", op.verb, era, min(op.key, orderKeys-2), op.key, op.value))
	}
	call := h.tick()
	replies := conn.pipeline(lines...).replies
	end := h.tick()

	h.mu.Lock()
	defer h.mu.Unlock()
	var lastExecuted, lastUnknown []int
	hasFailed := false
	for i, op := range ops {
		op.reply, op.id = replies[i], len(h.ofKey[era])
		recorded := porcupine.Operation{Input: op, Call: call, Return: end}
		switch {
		case op.reply.outcome == executed && op.isWrite() && hasFailed:
			h.counts["writes behind a failure"]++
			fallthrough
		case op.reply.outcome == executed:
			h.counts["executed"]++
			op.after, lastExecuted = lastExecuted, []int{op.id}
		case op.reply.outcome == unknown && op.isWrite():
			h.counts["unknown"]++
			op.after, lastUnknown = slices.Concat(lastExecuted, lastUnknown), []int{op.id}
			recorded.Return, hasFailed = math.MaxInt64, true
		default:
			h.counts["not executed"]++
			hasFailed = true
			continue
		}
		h.ofKey[era] = append(h.ofKey[era], recorded)
	}
}

// simulatePipelines runs clients through the faults of a seed, which include the crash of a node that leads
// partitions and has clients. At the end it reads all keys, so that a write that has outlived an earlier one shows.
func simulatePipelines(t *testing.T, seed uint64, isUnordered bool) *history {
	n := &nemesis{rng: rand.New(rand.NewPCG(seed, 0))}
	n.simCluster = startCluster(t, seed, 3+int(seed%2)*2, n.inject)
	n.usual = simnet.Faults{Jitter: time.Duration(2+n.rng.IntN(8)) * time.Millisecond}
	n.change(func() { n.net.Faults = n.usual })
	for i := 0; isUnordered && i < len(n.disks); i++ {
		n.process(i).unorder(t)
	}

	h := &history{began: time.Now(), ofKey: map[string][]porcupine.Operation{}, counts: map[string]int{}}
	var clients sync.WaitGroup
	for id := range orderClients {
		clients.Go(func() {
			rng, p, values := rand.New(rand.NewPCG(seed, uint64(id+1))), []protocol{viaRedis, viaMemcached}[id%3/2], 0
			newValue := func() string { values++; return fmt.Sprint(values*orderClients + id) }
			var conn *connection
			for !h.isOver.Load() {
				time.Sleep(time.Duration(1+rng.IntN(40)) * time.Millisecond)
				if conn == nil || conn.err != nil {
					conn = n.process((id + rng.IntN(2)) % len(n.disks)).dial(p)
					continue
				}
				era := fmt.Sprint(int(time.Since(h.began) / orderKeyLifetime))
				h.doPipeline(conn, era, drawPipeline(rng, p, newValue))
			}
		})
	}

	time.Sleep(3 * time.Second)
	if !isUnordered {
		for node := range n.disks {
			restart := disturbances["crash"](n, node)
			time.Sleep(time.Second)
			restart()
			time.Sleep(time.Second)
		}
		n.run(h)
	}
	h.isOver.Store(true)
	clients.Wait()

	time.Sleep(idleTimeout + 10*time.Second) // a write in doubt may still be running
	conn := n.process(0).dial(viaRedis)
	for _, era := range slices.Sorted(maps.Keys(h.ofKey)) {
		var reads []*orderedOp
		for key := range orderKeys {
			reads = append(reads, &orderedOp{verb: "GET", key: key})
		}
		if h.doPipeline(conn, era, reads); reads[0].reply.outcome != executed {
			t.Errorf("after all faults have ended: %v", reads[0].reply)
		}
	}
	return h
}

func TestPipelinesAreLinearizableInTheirOrder(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	first, last := uint64(1), uint64(4)
	if *onlySeed != 0 {
		first, last = *onlySeed, *onlySeed
	}
	for seed := first; seed <= last; seed++ {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				h := simulatePipelines(t, seed, false)
				for era, ops := range h.ofKey {
					if result := checkOrder(ops); result != porcupine.Ok {
						var lines []string
						for _, op := range ops {
							lines = append(lines, fmt.Sprintf("[%d, %d] %+v", op.Call, op.Return, op.Input))
						}
						t.Fatalf("the history %s is %s:\n%s", era, result, strings.Join(lines, "\n"))
					}
				}
				t.Log(h.counts)
				if h.counts["writes behind a failure"] > 0 || h.counts["executed"] < 1000 || h.counts["unknown"] == 0 {
					t.Error("a write has run behind a failure, or the run was too tame")
				}
			})
		})
	}
}

// The check must find the faults that the option accepts, even in a healthy cluster.
func TestUnorderedPipelinesAreNotLinearizable(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for _, ops := range simulatePipelines(t, 1, true).ofKey {
			if checkOrder(ops) == porcupine.Illegal {
				return
			}
		}
		t.Error("all histories are linearizable")
	})
}
