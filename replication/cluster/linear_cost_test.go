package cluster

import (
	"bytes"
	"fmt"
	"runtime"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/costs"
	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// newSteppedLinearCluster returns three nodes that can vote in the linearizable bucket "atomic".
func newSteppedLinearCluster(t testing.TB) *steppedCluster {
	s := newSteppedCluster(t, 3, "atomic=linearizable")
	s.awaitAcceptors()
	return s
}

// awaitAcceptors waits for the recovery of all acceptors, which a new cluster runs in the background.
func (s *steppedCluster) awaitAcceptors() {
	s.awaitAll("has not recovered", (*replica.Replica).CanVote)
}

// awaitAll waits until a condition holds for all replicas of all partitions.
func (s *steppedCluster) awaitAll(failure string, holds func(*replica.Replica, ring.Partition) bool) {
	began := time.Now()
	for _, c := range s.nodes {
		for part := range ring.Partition(ring.Partitions) {
			for !holds(c.replica, part) {
				if time.Since(began) > testnode.HangTimeout {
					s.t.Fatalf("a replica of partition %d %s", part, failure)
				}
				if !s.deliver() {
					time.Sleep(100 * time.Microsecond)
				}
			}
		}
	}
}

func steppedLinearKey(i int) []byte { return fmt.Appendf(nil, "atomic/key%07d", i) }

// linearRequests is like requests, for keys in the bucket "atomic".
func (s *steppedCluster) linearRequests(op wire.Op, first int) [][][]byte {
	byNode := make([][][]byte, len(s.nodes))
	for k := range steppedCallers {
		op.Key = steppedLinearKey(first + k)
		for i, m := range s.place.Members {
			if m.ID == s.place.Owners(ring.PartitionOf(op.Key))[0] {
				byNode[i] = append(byNode[i], op.AppendTo(nil))
			}
		}
	}
	return byNode
}

func steppedChange(when wire.If, fill byte) wire.Op {
	return wire.Op{Kind: wire.KindChange, Make: wire.Change{If: when, Value: bytes.Repeat([]byte{fill}, 100)}}
}

// The counts cover all three nodes, for keys that their leader has cached. Each is the best of several
// tries, because background work allocates and syncs too.
func TestCostTableOfLinearizableRequests(t *testing.T) {
	testform.Slow(t)
	testform.DisableAssertions(t)
	if testform.Race {
		t.Skip("sync.Pool drops values under the race detector")
	}
	s := newSteppedLinearCluster(t)
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // a syncer starts only when the test yields
	if !s.round(s.linearRequests(steppedChange(wire.IfAbsent, 0), 0)) {
		t.Fatal("the first writes have failed")
	}
	countSyncs := func() (syncs float64) {
		for _, c := range s.nodes {
			syncs += float64(c.node.DB().Metrics().Log.Syncs)
		}
		return syncs
	}
	for _, c := range []struct {
		name string
		op   wire.Op
	}{
		{"put", steppedChange(wire.IfPresent, 1)},
		{"get", wire.Op{Kind: wire.KindRead}},
	} {
		const runs = 1
		reqs := s.linearRequests(c.op, 0)
		allocs, syncs := 1e9, 1e9
		for range costTries {
			before := countSyncs()
			allocs = min(allocs, testing.AllocsPerRun(runs, func() {
				if !s.round(reqs) {
					t.Errorf("a %s has failed", c.name)
				}
			})/steppedCallers)
			const requests = (runs + 1) * steppedCallers // with the warm-up run
			syncs = min(syncs, (countSyncs()-before)/requests)
		}
		costs.Check(t, "64 callers, linearizable "+c.name, costs.Counts{"allocations": allocs, "syncs": syncs})
	}
	for try := byte(2); !s.acceptsInline(try); try++ {
		if try == 20 {
			t.Fatal("the acceptors leave small records to the workers")
		}
	}
}

// Front ends send all requests to their own node, which forwards two thirds of them. No leader has cached these keys.
// The allocations are the best of several tries, because a pause of the process causes hedged messages.
func TestCostTableOfRequestsForNewKeysAtOneNode(t *testing.T) {
	testform.Slow(t)
	testform.DisableAssertions(t)
	testform.SkipRace(t, "sync.Pool drops values")
	s := newSteppedLinearCluster(t)
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	s.awaitAll("has no Merkle tree", func(r *replica.Replica, part ring.Partition) bool {
		return r.Root(part) != replica.UnknownRoot
	})
	serial := 0
	measure := func(op wire.Op) (messages, allocs float64) {
		var reqs [][]byte
		for tag := range steppedCallers {
			serial++
			op.Key = fmt.Appendf(nil, "atomic/{%d}%d", tag, serial)
			reqs = append(reqs, op.AppendTo(nil))
		}
		var before, after runtime.MemStats
		s.delivered = 0
		runtime.ReadMemStats(&before)
		if !s.round([][][]byte{reqs}) {
			t.Fatal("a request has failed")
		}
		s.deliver() // the acknowledgments of the third replica
		runtime.ReadMemStats(&after)
		return float64(s.delivered) / steppedCallers, float64(after.Mallocs-before.Mallocs) / steppedCallers
	}
	for _, c := range []struct {
		name string
		op   wire.Op
	}{
		{"put", steppedChange(wire.Always, 1)},
		{"get", wire.Op{Kind: wire.KindRead}},
	} {
		var messages []float64
		allocs := 1e9
		for range costTries {
			m, a := measure(c.op)
			messages, allocs = append(messages, m), min(allocs, a)
		}
		slices.Sort(messages) // the median, because a late acknowledgment counts toward the next round
		costs.Check(t, "64 callers, linearizable "+c.name+" of a new key",
			costs.Counts{"allocations": allocs, "messages": messages[costTries/2]})
	}
}

// acceptsInline makes a round of writes. It reports whether all acceptors had stored them as soon as the leaders'
// messages were delivered.
func (s *steppedCluster) acceptsInline(fill byte) bool {
	op := steppedChange(wire.IfPresent, fill)
	for i, reqs := range s.linearRequests(op, 0) {
		s.open.Add(int64(len(reqs)))
		s.nodes[i].Start(reqs, s.deadlines[:len(reqs)], s.callbacks[:len(reqs)])
	}
	s.deliver()
	isStored := true
	for _, c := range s.nodes {
		for k := range steppedCallers {
			key := steppedLinearKey(k)
			w := &replica.Work{Kind: replica.WorkRead, Part: ring.PartitionOf(key), Key: key}
			w.Epoch = c.placement().EpochOf(w.Part)
			c.replica.Do(w)
			o := w.Result.Object
			isStored = isStored && len(o.Siblings) == 1 && bytes.Equal(o.Siblings[0].Value, op.Make.Value)
		}
	}
	return s.round(nil) && isStored
}

// BenchmarkConditionalPut measures three nodes without a network, a disk or a client.
func BenchmarkConditionalPut(b *testing.B) {
	s := newSteppedLinearCluster(b)
	rounds := make([][][][]byte, 50)
	for i := range rounds {
		s.round(s.linearRequests(steppedChange(wire.IfAbsent, 0), i*steppedCallers))
		rounds[i] = s.linearRequests(steppedChange(wire.IfPresent, 1), i*steppedCallers)
	}
	b.ReportAllocs()
	b.ResetTimer()
	for i := 0; i*steppedCallers < b.N; i++ {
		if !s.round(rounds[i%len(rounds)]) {
			b.Fatal("a request has failed")
		}
	}
}
