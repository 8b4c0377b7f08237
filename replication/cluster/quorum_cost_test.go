package cluster

import (
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/costs"
	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// steppedCluster is a cluster with real engines whose network and clients allocate nothing. The goroutine of the test
// delivers all messages that have been sent on a link as one batch.
type steppedCluster struct {
	t     testing.TB
	place *ring.Placement
	nodes []*Cluster
	links [][]steppedLink // by sender and receiver

	pause func() // if set, it is called after each delivery

	delivered    int          // messages
	open, failed atomic.Int64 // requests
	deadlines    []time.Time
	callbacks    []func([]byte)
}

type steppedLink struct {
	mu              sync.Mutex
	queued, arrived messageBuffer
}

type messageBuffer struct {
	bytes []byte
	all   [][]byte
}

const steppedCallers = 64

// costTries is enough for one round with full pools and without background work, also on a busy machine.
const costTries = 300

func newSteppedCluster(t testing.TB, n int, buckets ...string) *steppedCluster {
	s := &steppedCluster{t: t, place: fixture.Placement(n, 3, 0)}
	for range steppedCallers {
		s.deadlines = append(s.deadlines, time.Now().Add(testnode.HangTimeout))
		s.callbacks = append(s.callbacks, func(resp []byte) {
			if wire.Status(resp[0]) != wire.StatusOK {
				s.failed.Add(1)
			}
			s.open.Add(-1)
		})
	}
	index := map[ring.NodeID]int{}
	for i, m := range s.place.Members {
		index[m.ID], s.links = i, append(s.links, make([]steppedLink, n))
		db := testnode.OpenDB(t, "data", lsm.Options{MemtableBytes: 16 << 20})
		s.nodes = append(s.nodes, newMember(t, db, Options{Self: m.ID, Placement: s.place, Authority: 1,
			Buckets: strings.Join(buckets, ","),
			Send: func(to ring.NodeID, _ uint8, msg []byte) bool {
				return s.links[i][index[to]].send(msg)
			}}))
	}
	for i, c := range s.nodes {
		runMember(t, c)
		for j, m := range s.place.Members {
			if j != i {
				c.PeerUp(string(m.ID))
			}
		}
	}
	return s
}

func (l *steppedLink) send(msg []byte) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	b := &l.queued
	b.bytes = append(b.bytes, msg...)
	b.all = append(b.all, b.bytes[len(b.bytes)-len(msg):])
	return true
}

// deliver empties every link once, and reports whether there was a message.
func (s *steppedCluster) deliver() (isAny bool) {
	for from := range s.links {
		for to := range s.links[from] {
			l := &s.links[from][to]
			l.mu.Lock()
			l.arrived, l.queued = l.queued, messageBuffer{l.arrived.bytes[:0], l.arrived.all[:0]}
			l.mu.Unlock()
			if len(l.arrived.all) > 0 {
				isAny = true
				s.delivered += len(l.arrived.all)
				s.nodes[to].HandlePeer(string(s.place.Members[from].ID), l.arrived.all)
				if s.pause != nil {
					s.pause()
				}
			}
		}
	}
	return isAny
}

// requests encodes op for steppedCallers keys from first on, grouped by the first owner of the key.
func (s *steppedCluster) requests(op wire.Op, first int) [][][]byte {
	byNode := make([][][]byte, len(s.nodes))
	for k := range steppedCallers {
		op.Key = fmt.Appendf(nil, "key%013d", first+k)
		for i, m := range s.place.Members {
			if m.ID == s.place.Owners(ring.PartitionOf(op.Key))[0] {
				byNode[i] = append(byNode[i], op.AppendTo(nil))
			}
		}
	}
	return byNode
}

func (s *steppedCluster) start(node int, reqs [][]byte) {
	s.open.Add(int64(len(reqs)))
	s.nodes[node].Start(reqs, s.deadlines[:len(reqs)], s.callbacks[:len(reqs)])
	if s.pause != nil {
		s.pause()
	}
}

// round starts the requests and waits for their responses. It reports whether all have succeeded.
func (s *steppedCluster) round(byNode [][][]byte) bool {
	for i, reqs := range byNode {
		s.start(i, reqs)
	}
	for s.deliver() || s.open.Load() > 0 {
		runtime.Gosched()
	}
	return s.failed.Swap(0) == 0
}

// settle repeats writes until the nodes accept them.
func (s *steppedCluster) settle(puts [][][]byte) {
	for began := time.Now(); time.Since(began) < testnode.HangTimeout; {
		if s.round(puts) {
			return
		}
		for range 10 {
			time.Sleep(time.Millisecond)
			s.deliver()
		}
	}
	s.t.Fatal("the nodes do not catch up")
}

var (
	steppedPut = wire.Op{Kind: wire.KindWrite, Level: ring.Two, Value: make([]byte, 100), Durability: lsm.Sync}
	steppedGet = wire.Op{Kind: wire.KindRead, Level: ring.Two}
)

// The counts cover all three nodes, from the request to its response.
func TestCostTableOfQuorumRequests(t *testing.T) {
	testform.Slow(t)
	testform.DisableAssertions(t)
	if testform.Race {
		t.Skip("sync.Pool drops values under the race detector")
	}
	s := newSteppedCluster(t, 3)
	s.awaitAcceptors()
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // each change of it empties the pools
	s.settle(s.requests(steppedPut, 0))
	for _, c := range []struct {
		name string
		op   wire.Op
	}{{"put", steppedPut}, {"get", steppedGet}} {
		reqs := s.requests(c.op, 0)
		minimum := 1e9 // of several tries, because background work allocates too
		for range costTries {
			minimum = min(minimum, testing.AllocsPerRun(1, func() {
				if !s.round(reqs) {
					t.Errorf("a %s has failed", c.name)
				}
			})/steppedCallers)
		}
		costs.Check(t, "64 callers, "+c.name, costs.Counts{"allocations": minimum})
	}
}

// BenchmarkQuorumRequests measures three nodes without a network, a disk or a client.
func BenchmarkQuorumRequests(b *testing.B) {
	for _, op := range []wire.Op{steppedPut, steppedGet} {
		b.Run(op.Kind.String(), func(b *testing.B) {
			s := newSteppedCluster(b, 3)
			s.settle(s.requests(steppedPut, 0))
			rounds := make([][][][]byte, 300)
			for i := range rounds {
				s.round(s.requests(steppedPut, i*steppedCallers))
				rounds[i] = s.requests(op, i*steppedCallers)
			}
			b.ReportAllocs()
			b.ResetTimer()
			for i := 0; i*steppedCallers < b.N; i++ {
				if !s.round(rounds[i%len(rounds)]) {
					b.Fatal("a request has failed")
				}
			}
		})
	}
}
