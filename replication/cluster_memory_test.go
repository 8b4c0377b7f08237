package replication

import (
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"weak"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// slowReplica is a member of three whose syncs of the WAL wait for resume. It stores slowKey.
type slowReplica struct {
	*Cluster
	memory    *budget.Memory
	peer      ring.NodeID
	resume    func()
	submitted []weak.Pointer[replica.Work]
}

var (
	slowKey  = []byte("atomic/key")
	slowPart = ring.PartitionOf(slowKey)
)

// slowRound is a round whose promise a slowReplica has not synced, as after a change of the owners.
const slowRound = 1000

func newSlowReplica(t *testing.T, valueBytes int) *slowReplica {
	var isSlow atomic.Bool
	resumed := make(chan struct{})
	l := newLocalClusterWith(t, 3, func(i int) lsm.Options {
		return lsm.Options{FS: vfs.NewFault(vfs.NewMem(), func(o vfs.Op) error {
			if i == 0 && isSlow.Load() && o.Kind == vfs.OpSync && strings.Contains(o.Name, ".wal") {
				<-resumed
			}
			return nil
		})}
	}, func(o *ClusterOptions) {
		o.Buckets, o.Node.Memory = "atomic=linearizable", budget.NewMemory(testBudgetBytes)
	})
	l.awaitBootstrap()
	if _, err := l.client().Put(t.Context(), slowKey, make([]byte, valueBytes), client.WriteOptions{}); err != nil {
		t.Fatal(err)
	}
	synctest.Wait()
	r := &slowReplica{Cluster: l.nodes[0], memory: l.nodes[0].workMemory.memory, peer: l.nodes[1].options.Self,
		resume: sync.OnceFunc(func() { close(resumed) })}
	t.Cleanup(r.resume)
	isSlow.Store(true)
	r.submit(paxosWork(r.peer, cas.Message{Kind: cas.Promise, Leader: 1 << 40}))
	r.submitted = nil
	return r
}

func paxosWork(from ring.NodeID, m cas.Message) *replica.Work {
	m.Round = slowRound
	w := replica.NewPaxosWork(slowPart, &m)
	w.For, w.From = env.ForPaxos, from
	return w
}

// submit executes w as far as that is possible without a sync.
func (r *slowReplica) submit(w *replica.Work) {
	r.submitted = append(r.submitted, weak.Make(w))
	s, shard := r.newStepBatch(), env.ShardOf(slowPart)
	s.Post(shard, func() { r.core.Shards[shard].Env.Do(w) })
	r.drive(s)
	synctest.Wait()
}

// inMemory returns how many of the submitted Work values the node still refers to.
func (r *slowReplica) inMemory() (n int) {
	for range 3 { // a sync.Pool keeps its items for two collections
		runtime.GC()
	}
	for _, w := range r.submitted {
		if w.Value() != nil {
			n++
		}
	}
	return n
}

func (r *slowReplica) wantNothingHeldAfterSync(t *testing.T) {
	t.Helper()
	r.resume()
	synctest.Wait()
	if n, used := r.inMemory(), r.memory.Metrics().UsedBytes; n != 0 || used != 0 {
		t.Errorf("after the sync, the node holds %d operations and has reserved %d bytes", n, used)
	}
}

// The other replicas are a quorum, so the slowest one receives reads as fast as they are served.
func TestReadsThatAwaitASyncStayWithinTheBudget(t *testing.T) {
	testform.Slow(t)
	learn := func(from ring.NodeID) *replica.Work {
		return paxosWork(from, cas.Message{Kind: cas.Learn, Key: slowKey})
	}
	syncedRead := func(from ring.NodeID) *replica.Work {
		w := &replica.Work{Kind: replica.WorkRead, For: env.ForPeerRead, From: from, Part: slowPart, Key: slowKey}
		replica.SetSynced(w)
		return w
	}
	for _, c := range []struct {
		name       string
		read       func(from ring.NodeID) *replica.Work
		valueBytes int
	}{
		{"learn", learn, testValueBytes},
		{"inline learn", learn, 12 << 10},
		{"synced read", syncedRead, testValueBytes},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newSlowReplica(t, c.valueBytes)
				for range 3 * testBudgetBytes / c.valueBytes {
					r.submit(c.read(r.peer))
				}
				if held := r.inMemory() * c.valueBytes; held == 0 || held > testBudgetBytes {
					t.Errorf("the reads hold %d bytes, and the budget is %d", held, testBudgetBytes)
				}
				if r.memory.Metrics().Refused == 0 {
					t.Error("no refusal was counted")
				}
				r.wantNothingHeldAfterSync(t)
			})
		})
	}
}

// The reservation of a request ends with its response, for which the leader's peers are enough.
func TestLeadersOwnWritesAreReservedUntilDurable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const writes = 4
		r := newSlowReplica(t, 1)
		for i := range cas.At(writes) {
			at := cas.EndOf(slowRound-1) + 2 + i
			r.submit(paxosWork(r.options.Self, cas.Message{Kind: cas.Accept, Key: slowKey,
				Record: cas.Record{At: at, Version: at, Value: make([]byte, testValueBytes)}}))
		}
		if used := r.memory.Metrics().UsedBytes; used < writes*testValueBytes {
			t.Errorf("%d bytes are reserved for %d bytes of values", used, writes*testValueBytes)
		}
		r.wantNothingHeldAfterSync(t)
	})
}

func TestRequestsOfANodeToItselfAreReserved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLocalClusterWith(t, 3, func(int) lsm.Options { return lsm.Options{FS: vfs.NewMem()} },
			func(o *ClusterOptions) {
				o.Buckets, o.Node.Memory = "atomic=linearizable", budget.NewMemory(testBudgetBytes)
			})
		l.awaitBootstrap()
		c, memory := l.nodes[0], l.nodes[0].workMemory.memory
		var txn wire.Txn
		for i := range 500 {
			txn.Writes = append(txn.Writes, wire.TxnWrite{Key: fmt.Appendf(nil, "atomic/{tag}%d", i)})
		}
		var calls sync.WaitGroup
		start := func(n int) (reserved int64) {
			for range n {
				calls.Go(func() {
					ctx := budget.WithLease(t.Context(), new(budget.Lease))
					response, _ := LocalCaller{c}.Call(ctx, wire.NewTransact(&txn).AppendTo(nil), nil)
					if _, err := wire.DecodeResponse(response); err != nil {
						t.Error(err)
					}
				})
			}
			synctest.Wait()
			return memory.Metrics().UsedBytes
		}
		pause := func(isPaused bool) {
			for _, n := range l.nodes {
				n.replica.PauseCommits(isPaused)
			}
		}
		pause(true)
		if one, all := start(1), start(9); one > 100<<10 || all < 1<<20 {
			t.Errorf("%d bytes are reserved for one transaction, and %d for ten", one, all)
		}
		pause(false)
		calls.Wait()
		if left := start(0); left != 0 {
			t.Errorf("%d bytes stay reserved", left)
		}
	})
}
