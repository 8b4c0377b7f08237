package core_test

import (
	"fmt"
	"runtime"
	"runtime/debug"
	"testing"
	"time"

	"kvd/cmd/kvprove/costs"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

const (
	costKeys     = 2000
	costRequests = 200
	costInterval = 40 * time.Millisecond
)

// costRequest returns the steps of request i. The operations of a step are sent together.
type costRequest func(i int) [][]wire.Op

func costPut(i int) wire.Op {
	return wire.Op{Kind: wire.KindWrite, Key: fmt.Appendf(nil, "user/%06d", i), Value: make([]byte, 200),
		Durability: lsm.Sync}
}

var ordinaryRequests = []struct {
	name  string
	steps costRequest
}{
	{"put", func(i int) [][]wire.Op { return [][]wire.Op{{costPut(i)}} }},
	{"get", func(i int) [][]wire.Op { return [][]wire.Op{{{Kind: wire.KindRead, Key: costPut(i).Key}}} }},
	{"page of 100 keys", func(i int) [][]wire.Op {
		return [][]wire.Op{{{Kind: wire.KindPage, Part: ring.Partition(3 * i), LastPart: ring.Partitions - 1,
			Lower: []byte("user/"), Upper: []byte("user0"), Limit: 100}}}
	}},
	{"lock and unlock", func(i int) [][]wire.Op {
		key := fmt.Appendf(nil, "atomic/{%d}lock%d", i%16, i)
		return [][]wire.Op{
			{{Kind: wire.KindChange, Key: key, TTL: 600_000, Make: wire.Change{If: wire.IfAbsent, Value: key}}},
			{{Kind: wire.KindChange, Key: key, Make: wire.Change{If: wire.IfPresent, Do: wire.DoDelete}}},
		}
	}},
	{"pipeline of 16 writes", costPipeline},
}

// costTransaction writes two keys, which have one or two hash tags.
func costTransaction(i, tags int) [][]wire.Op {
	tag := (i + (tags-1)*(1+i/16%15)) % 16
	return [][]wire.Op{{*fixture.CommitWrites(string(make([]byte, 200)),
		fmt.Sprintf("atomic/{%d}%d", i%16, i%10), fmt.Sprintf("atomic/{%d}%d", tag, 10+i%10))}}
}

func costPipeline(i int) [][]wire.Op {
	ops := make([]wire.Op, 16)
	for tag := range ops {
		ops[tag] = wire.Op{Kind: wire.KindChange, Key: fmt.Appendf(nil, "atomic/{%d}%d", tag, i%20),
			Make: wire.Change{Value: make([]byte, 200)}}
	}
	return [][]wire.Op{ops}
}

// The counts are for one request, and cover all nodes with their background work. Requests go to each node in turn.
// The simulator has no group commit and no engine, so "syncs" counts the writes that wait for one, and "allocations"
// those of the cores. The packages replication and frontendtest have the rows with real engines and group commit.
func TestCostTable(t *testing.T) {
	testform.Slow(t)
	testform.DisableAssertions(t)
	if ring.Partitions < 1024 {
		t.Skip("the table is for the real number of partitions")
	}
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // a sync.Pool has a cache for each processor
	for _, nodes := range []int{3, 9} {
		s := costCluster(t, nodes)
		for others, name := range []string{"one tag", "two tags"} {
			costs.Check(t, fmt.Sprintf("cluster, transaction on %s, %d healthy nodes", name, nodes),
				countCosts(t, s, func(i int) [][]wire.Op { return costTransaction(i, 1+others) }))
		}

		s = costCluster(t, nodes)
		for _, state := range []string{"healthy", "slow"} {
			if state == "slow" {
				s.Throttle(250*time.Millisecond, time.Second)
				s.RunFor(3 * time.Second) // the first node that pauses is the only slow one
			}
			for _, r := range ordinaryRequests {
				costs.Check(t, fmt.Sprintf("cluster, %s, %d %s nodes", r.name, nodes, state), countCosts(t, s, r.steps))
			}
		}
	}
}

func costCluster(t *testing.T, nodes int) *sim.Cluster {
	s := sim.AtomicCluster(t, nodes, 3)
	for _, n := range s.Nodes {
		// The simulator looks for tombstones every 10 ms, which would outweigh the requests.
		n.Core.Env.Config.CollectInterval = time.Minute
	}
	sendRequests(t, s, func(i int) [][]wire.Op {
		steps := costPipeline(i) // elects the leaders
		for key := i; key < costKeys; key += costRequests {
			steps[0] = append(steps[0], costPut(key))
		}
		return steps
	})
	return s
}

func countCosts(t *testing.T, s *sim.Cluster, request costRequest) costs.Counts {
	// Two collections empty the pools, and no further one may do so at an arbitrary time.
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	runtime.GC()
	runtime.GC()
	var allocations uint64
	var before, after runtime.MemStats
	s.BeforeStep = func() { runtime.ReadMemStats(&before) }
	s.AfterStep = func() {
		runtime.ReadMemStats(&after)
		allocations += after.Mallocs - before.Mallocs
	}
	messages, bytes, syncs := s.Net.Delivered, s.Sent, s.Syncs
	sendRequests(t, s, request)
	return costs.Counts{
		"messages":    float64(s.Net.Delivered-messages) / costRequests,
		"bytes":       float64(s.Sent-bytes) / costRequests,
		"syncs":       float64(s.Syncs-syncs) / costRequests,
		"allocations": float64(allocations) / costRequests,
	}
}

// sendRequests runs an open loop, in which every request must succeed.
func sendRequests(t *testing.T, s *sim.Cluster, request costRequest) {
	completed := 0
	var send func(n *sim.Node, steps [][]wire.Op)
	send = func(n *sim.Node, steps [][]wire.Op) {
		if len(steps) == 0 {
			completed++
			return
		}
		waiting := len(steps[0])
		for _, op := range steps[0] {
			s.Send(n, &op, 10*time.Second, func(response []byte) {
				if _, err := wire.DecodeResponse(response); err != nil {
					t.Errorf("%v of %s at %s: %v", op.Kind, op.Key, n.ID, err)
				}
				if waiting--; waiting == 0 {
					send(n, steps[1:])
				}
			})
		}
	}
	for i := range costRequests {
		send(s.Nodes[i%len(s.Nodes)], request(i))
		s.RunFor(costInterval)
	}
	s.Until(t, "all responses", func() bool { return completed == costRequests })
}
