package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/node"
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
	}, func(o *Options) {
		o.Buckets, o.Node.Memory = "atomic=linearizable", budget.NewMemory(testnode.BudgetBytes)
	})
	l.awaitBootstrap()
	if _, err := l.client().Put(t.Context(), slowKey, make([]byte, valueBytes), client.WriteOptions{}); err != nil {
		t.Fatal(err)
	}
	synctest.Wait()
	r := &slowReplica{Cluster: l.nodes[0], memory: l.nodes[0].workers.memory.memory, peer: l.nodes[1].options.Self,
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
	s, shard := r.loop.newStepBatch(), env.ShardOf(slowPart)
	s.Post(shard, func() { r.core.Shards[shard].Env.Do(w) })
	r.loop.drive(s)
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
		{"learn", learn, testnode.ValueBytes},
		{"inline learn", learn, 12 << 10},
		{"synced read", syncedRead, testnode.ValueBytes},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newSlowReplica(t, c.valueBytes)
				for range 3 * testnode.BudgetBytes / c.valueBytes {
					r.submit(c.read(r.peer))
				}
				if held := r.inMemory() * c.valueBytes; held == 0 || held > testnode.BudgetBytes {
					t.Errorf("the reads hold %d bytes, and the budget is %d", held, testnode.BudgetBytes)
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
				Record: cas.Record{At: at, Version: at, Value: make([]byte, testnode.ValueBytes)}}))
		}
		if used := r.memory.Metrics().UsedBytes; used < writes*testnode.ValueBytes {
			t.Errorf("%d bytes are reserved for %d bytes of values", used, writes*testnode.ValueBytes)
		}
		r.wantNothingHeldAfterSync(t)
	})
}

func TestRequestsOfANodeToItselfAreReserved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLocalClusterWith(t, 3, func(int) lsm.Options { return lsm.Options{FS: vfs.NewMem()} },
			func(o *Options) {
				o.Buckets, o.Node.Memory = "atomic=linearizable", budget.NewMemory(testnode.BudgetBytes)
			})
		l.awaitBootstrap()
		c, memory := l.nodes[0], l.nodes[0].workers.memory.memory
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

// limitedNode is a node with a small budget, alone or in a cluster.
type limitedNode struct {
	caller   client.Caller
	client   *client.ClusterClient
	memories []*budget.Memory // of all nodes; the first is that of caller
}

// onLimitedNodes runs test in simulated time. On a busy machine, a leader would otherwise resend its
// large messages, and the copies would use up the budget.
func onLimitedNodes(t *testing.T, test func(t *testing.T, n limitedNode)) {
	run := func(t *testing.T, n limitedNode) {
		n.client = client.NewClusterClient([]string{"here"},
			func(string) (client.Caller, error) { return n.caller, nil }, nil)
		n.client.Timeout = testnode.HangTimeout
		n.client.IsLocal = true // or a slow first write starts a probe, which reads its large value
		defer n.client.Close()
		test(t, n)
		for _, m := range n.memories {
			for began := time.Now(); m.Metrics().UsedBytes != 0; time.Sleep(time.Millisecond) {
				if time.Since(began) > testnode.HangTimeout {
					t.Fatalf("memory is still reserved: %+v", m.Metrics())
				}
			}
		}
	}
	options := func(int) lsm.Options { return lsm.Options{FS: vfs.NewMem(), MemtableBytes: 4 << 20} }
	simulate := func(name string, f func(t *testing.T)) {
		t.Run(name, func(t *testing.T) { synctest.Test(t, f) })
	}
	simulate("standalone", func(t *testing.T) {
		db, err := lsm.Open("/db", options(0))
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		if err := node.InitStandalone(db); err != nil {
			t.Fatal(err)
		}
		m := budget.NewMemory(testnode.BudgetBytes)
		run(t, limitedNode{caller: &testnode.Direct{Node: node.New(db, node.Options{Memory: m})},
			memories: []*budget.Memory{m}})
	})
	simulate("cluster", func(t *testing.T) {
		var n limitedNode
		l := newLocalClusterWith(t, 4, options, func(o *Options) {
			o.Buckets, o.Node.Memory = "atomic=linearizable", budget.NewMemory(testnode.BudgetBytes)
			n.memories = append(n.memories, o.Node.Memory)
		})
		n.caller = LocalCaller{l.nodes[0]}
		run(t, n)
	})
}

// fill writes large values in a bucket, and returns their keys.
func (n limitedNode) fill(t *testing.T, bucket string) (keys [][]byte) {
	for i := range testnode.Values {
		keys = append(keys, fmt.Appendf(nil, "%s/%02d", bucket, i))
		_, err := n.client.Put(t.Context(), keys[i], make([]byte, testnode.ValueBytes), client.WriteOptions{})
		if err != nil {
			t.Fatal(err)
		}
	}
	return keys
}

// Callers that never release their responses stand for clients that do not read them.
func TestReadsOfLargeValuesStayWithinTheBudget(t *testing.T) {
	testform.Slow(t)
	onLimitedNodes(t, func(t *testing.T, n limitedNode) {
		var requests [][]byte
		for _, bucket := range []string{"plain", "atomic"} {
			for _, key := range n.fill(t, bucket) {
				requests = append(requests, (&wire.Op{Kind: wire.KindRead, Key: key}).Encode())
				if bucket == "atomic" {
					requests = append(requests, wire.NewTransact(&wire.Txn{Reads: [][]byte{key}}).Encode())
				}
			}
		}
		account := n.memories[0].NewAccount(nil)
		ctx, cancel := context.WithTimeout(budget.WithLease(t.Context(), account.NewLease()), time.Second)
		defer cancel()
		var held atomic.Int64
		var wg sync.WaitGroup
		for i := range 2 * len(requests) { // identical reads share a result
			wg.Go(func() {
				resp, _ := n.caller.Call(ctx, requests[i/2], nil)
				_, err := wire.DecodeResponse(resp)
				_, isLate := errors.AsType[*wire.UnavailableError](err)
				if err != nil && !errors.Is(err, wire.ErrOverloaded) && !isLate {
					t.Error(err)
				}
				held.Add(int64(len(resp)))
			})
		}
		// The values total nine times the budget. A few pass from a reservation to the lease unaccounted.
		if wg.Wait(); held.Load() > 2*testnode.BudgetBytes {
			t.Errorf("the callers hold %d bytes", held.Load())
		}
		account.Close()
		for _, key := range []string{"plain/00", "atomic/00"} {
			if v, err := n.client.Get(t.Context(), []byte(key), client.ReadOptions{}); err != nil ||
				len(v.All[0]) != testnode.ValueBytes {
				t.Errorf("after the release: %v", err)
			}
		}
	})
}

func TestBulkReadsWithinTheBudget(t *testing.T) {
	testform.Slow(t)
	onLimitedNodes(t, func(t *testing.T, n limitedNode) {
		keys := n.fill(t, "plain")
		account := n.memories[0].NewAccount(nil)
		defer account.Close()
		lease := account.NewLease()
		ctx, count := budget.WithLease(t.Context(), lease), 0
		var parts []ring.Partition
		for _, key := range keys {
			parts = append(parts, ring.PartitionOf(key))
		}
		err := n.client.ScanPartitions(ctx, parts, nil, nil, 0, client.ReadOptions{},
			func([]byte, client.Values) error { count++; return nil })
		if err != nil || count < testnode.Values {
			t.Errorf("a scan of more than the budget returned %d keys, %v", count, err)
		}
		lease.Release()
		ctx, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
		defer cancel()
		if _, err := n.client.GetAll(ctx, keys, client.ReadOptions{}); err == nil {
			t.Error("a multi-key read of more than the budget has succeeded")
		}
	})
}

// A write has reserved three times its size, which can be most of the budget.
func TestLargeValueIsReplacedWithinItsOwnReservation(t *testing.T) {
	testform.Slow(t)
	onLimitedNodes(t, func(t *testing.T, n limitedNode) {
		key, value := []byte("atomic/k"), bytes.Repeat([]byte{'v'}, testnode.ValueBytes)
		request := n.memories[0].NewAccount(nil)
		defer request.Close()
		for range 2 {
			if _, err := n.client.Put(t.Context(), key, value, client.WriteOptions{}); err != nil {
				t.Fatal(err)
			}
			request.Charge(testnode.BudgetBytes/4*3 - n.memories[0].Metrics().UsedBytes) // all that large requests get
		}
		if refused := n.memories[0].Metrics().Refused; refused > 0 {
			t.Errorf("%d refusals", refused)
		}
	})
}

func TestBatchThatCanNeverFitIsNotRetried(t *testing.T) {
	testform.Slow(t)
	onLimitedNodes(t, func(t *testing.T, n limitedNode) {
		var b lsm.Batch
		for _, key := range n.fill(t, "{tag}") {
			b.Put(key, nil)
		}
		_, err := n.client.Apply(t.Context(), &b, client.WriteOptions{})
		if err != nil && !errors.Is(err, wire.ErrTxnTooLarge) {
			t.Error(err)
		}
	})
}

func TestTransactionThatCanNeverFitIsNotRetryable(t *testing.T) {
	testform.Slow(t)
	onLimitedNodes(t, func(t *testing.T, n limitedNode) {
		var txn client.Txn
		for _, key := range n.fill(t, "atomic/{t}") {
			txn.Writes = append(txn.Writes, client.TxnWrite{Key: key, Delete: true})
		}
		// A standalone node reads one value at a time, so the transaction fits there.
		_, err := n.client.Transact(t.Context(), txn)
		isFinal := errors.Is(err, wire.ErrTxnTooLarge) && strings.Contains(err.Error(), "--memory")
		if isFinal != strings.HasSuffix(t.Name(), "cluster") {
			t.Error(err)
		}
	})
}

// Otherwise a command that can never fit finds the node busy, and tells its client to retry.
func TestValuesOfAVectorCountOnceWhenItsCallerResumes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const valueBytes = 1 << 20
		l := newLocalClusterWith(t, 3, func(int) lsm.Options { return lsm.Options{} }, func(o *Options) {
			o.Buckets, o.Node.Memory = "atomic=linearizable", budget.NewMemory(testnode.BudgetBytes)
		})
		memory := l.nodes[0].workers.memory.memory
		l.awaitBootstrap()
		if _, err := l.client().Put(t.Context(), slowKey, make([]byte, valueBytes), client.WriteOptions{}); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()

		before, used := memory.Metrics().UsedBytes, make(chan int64, 1)
		v := &Vector{Deadline: time.Now().Add(time.Second), Lease: memory.NewAccount(nil).NewLease(),
			Done: func(error) { used <- memory.Metrics().UsedBytes - before }}
		v.Keys, v.IsSnapshot, v.MaxBytes = [][]byte{slowKey}, true, 2*valueBytes
		l.nodes[0].ReadVectors([]*Vector{v})
		if n := <-used; n < valueBytes || n >= 2*valueBytes {
			t.Errorf("a value of %d bytes counts as %d; %v", valueBytes, n, v.Err)
		}
	})
}
