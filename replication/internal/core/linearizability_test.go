package core_test

import (
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// With N=3, R=W=2 and strict quorums, a key with a single writer is a linearizable register: every
// read returns the last acknowledged write or one in flight, and never an older value than an
// earlier read. Porcupine (Athalye, 2017) searches for a linearization of all operations.

// registerInput is a write of a number, or a read.
type registerInput struct {
	key   string
	write bool
	value int
}

var registerModel = porcupine.Model{
	Partition: func(history []porcupine.Operation) (parts [][]porcupine.Operation) {
		byKey := map[string][]porcupine.Operation{}
		var keys []string
		for _, op := range history {
			key := op.Input.(registerInput).key
			if byKey[key] == nil {
				keys = append(keys, key)
			}
			byKey[key] = append(byKey[key], op)
		}
		for _, key := range keys {
			parts = append(parts, byKey[key])
		}
		return parts
	},
	Init: func() any { return 0 },
	Step: func(state, input, output any) (bool, any) {
		if in := input.(registerInput); in.write {
			return true, in.value
		}
		return output.(int) == state.(int), state
	},
	DescribeOperation: func(input, output any) string {
		in := input.(registerInput)
		if in.write {
			return fmt.Sprintf("write %s=%d", in.key, in.value)
		}
		return fmt.Sprintf("read %s: %v", in.key, output)
	},
}

// registerRun simulates one writer and two readers of each key and returns what they saw.
func registerRun(t testing.TB, seed uint64, level ring.Level) (history []porcupine.Operation, failure string) {
	s := sim.New(t, seed, func(c *sim.Setup) {
		c.Nodes, c.Replicas, c.Clients = 3+int(seed%3), 3, 0
		c.LWW, c.Wipes, c.FullDisks = false, false, false
		c.Length = 15 * time.Second
	})
	const keys = 2
	number := 0
	record := func(client int, in registerInput, began time.Duration) func(output int, done bool) {
		return func(output int, done bool) {
			end := s.Net.Now().Nanoseconds()
			if !done {
				if !in.write {
					return
				}
				end = math.MaxInt64 / 2 // it may take effect at any later time
			}
			history = append(history, porcupine.Operation{ClientId: client, Input: in,
				Call: began.Nanoseconds(), Output: output, Return: end})
		}
	}
	next := func(fn func()) { s.Net.After(time.Duration(s.Rand.IntN(150))*time.Millisecond, fn) }
	for k := range keys {
		key := fmt.Sprint("r", k)
		var context []byte
		var write func()
		write = func() {
			if s.Ending {
				return
			}
			number++
			in := registerInput{key, true, number}
			// Each write has its own client ID, because one with an unknown outcome is concurrent
			// with the next.
			done := record(1000+number, in, s.Net.Now())
			op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: fmt.Append(nil, number), Level: level,
				Strict: true, Durability: lsm.Sync, HasContext: context != nil, Context: context}
			s.Send(s.Nodes[s.Rand.IntN(len(s.Nodes))], op, sim.Timeout, func(response []byte) {
				body, err := wire.DecodeResponse(response)
				if err == nil {
					a, err := wire.DecodeOpResponse(body, false)
					if err != nil {
						s.Failf("%v", err)
					}
					context = a.Context
				}
				_, refused := err.(*wire.UnavailableError)
				if !refused {
					done(0, err == nil)
				}
				next(write)
			})
		}
		next(write)
		for r := range 2 {
			client := 1 + k*10 + r
			var read func()
			read = func() {
				if s.Ending {
					return
				}
				done := record(client, registerInput{key: key}, s.Net.Now())
				op := &wire.Op{Kind: wire.KindRead, Key: []byte(key), Level: level, Strict: true}
				s.Send(s.Nodes[s.Rand.IntN(len(s.Nodes))], op, sim.Timeout, func(response []byte) {
					value := 0
					body, err := wire.DecodeResponse(response)
					if err == nil {
						a, _ := wire.DecodeOpResponse(body, true)
						// Writes in doubt may leave siblings. All are from the one writer, so the
						// latest is the value of the register.
						for _, v := range a.Values {
							n := 0
							fmt.Sscan(string(v), &n)
							value = max(value, n)
						}
					}
					done(value, err == nil)
					next(read)
				})
			}
			next(read)
		}
	}
	injectSingleFaults(s, s.Setup.Length)
	s.Net.Run(s.Setup.Length)
	s.Ending = true
	s.Heal()
	s.Net.Run(s.Setup.Length + 5*time.Second)
	return history, s.Failure
}

// injectSingleFaults crashes, pauses or isolates one node at a time. Two simultaneous crashes could
// lose a write that was read before it was durable.
func injectSingleFaults(s *sim.Cluster, until time.Duration) {
	var next func()
	next = func() {
		if s.Net.Now() >= until {
			return
		}
		n := s.Nodes[s.Rand.IntN(len(s.Nodes))]
		length := time.Duration(50+s.Rand.IntN(3000)) * time.Millisecond
		switch s.Rand.IntN(3) {
		case 0:
			s.CrashFor(n, length, false)
		case 1:
			s.PauseFor(n, length)
		default:
			for _, m := range s.Nodes {
				if m != n {
					s.Net.Cut(n.Name, m.Name)
					s.Net.Cut(m.Name, n.Name)
				}
			}
			s.Net.After(length, s.HealNetwork)
		}
		s.Net.After(length+time.Duration(200+s.Rand.IntN(2000))*time.Millisecond, next)
	}
	s.Net.After(time.Second, next)
}

func TestRegister(t *testing.T) {
	testform.Slow(t)
	began, first, runs := time.Now(), uint64(1), testform.Size[uint64](10, 20, 60)
	if *sim.Budget > 0 {
		first, runs = uint64(began.UnixNano()), 1<<62
	}
	if *sim.Seed != 0 {
		first, runs = *sim.Seed, 1
	}
	operations := 0
	for seed := first; seed-first < runs; seed++ {
		if *sim.Budget > 0 && time.Since(began) > *sim.Budget {
			break
		}
		history, failure := registerRun(t, seed, ring.Quorum)
		if failure != "" {
			t.Fatalf("seed %d: %s", seed, failure)
		}
		operations += len(history)
		if r := porcupine.CheckOperationsTimeout(registerModel, history, time.Minute); r != porcupine.Ok {
			t.Fatalf("seed %d: the history of %d operations is %v", seed, len(history), r)
		}
	}
	t.Logf("proof: register operations %d", operations)
}

// With R=W=1 a key is not linearizable, and the checker must detect that.
func TestRegisterCheckerRejects(t *testing.T) {
	for seed := uint64(1); seed <= 60; seed++ {
		history, _ := registerRun(t, seed, ring.One)
		if porcupine.CheckOperationsTimeout(registerModel, history, time.Minute) == porcupine.Illegal {
			t.Logf("seed %d is rejected", seed)
			return
		}
	}
	t.Error("all 60 histories with R=W=1 are linearizable")
}
