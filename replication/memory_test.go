package replication

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

const (
	testBudgetBytes = 8 << 20
	testValueBytes  = 512 << 10
	testValues      = 24 // more than the budget holds
)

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
		n.client.Timeout = hangTimeout
		n.client.IsLocal = true // or a slow first write starts a probe, which reads its large value
		defer n.client.Close()
		test(t, n)
		for _, m := range n.memories {
			for began := time.Now(); m.Metrics().UsedBytes != 0; time.Sleep(time.Millisecond) {
				if time.Since(began) > hangTimeout {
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
		if err := FoundAlone(db); err != nil {
			t.Fatal(err)
		}
		m := budget.NewMemory(testBudgetBytes)
		run(t, limitedNode{caller: &direct{node: NewNode(db, NodeOptions{Memory: m})}, memories: []*budget.Memory{m}})
	})
	simulate("cluster", func(t *testing.T) {
		var n limitedNode
		l := newLocalClusterWith(t, 4, options, func(o *ClusterOptions) {
			o.Buckets, o.Node.Memory = "atomic=linearizable", budget.NewMemory(testBudgetBytes)
			n.memories = append(n.memories, o.Node.Memory)
		})
		n.caller = LocalCaller{l.nodes[0]}
		run(t, n)
	})
}

// fill writes large values in a bucket, and returns their keys.
func (n limitedNode) fill(t *testing.T, bucket string) (keys [][]byte) {
	for i := range testValues {
		keys = append(keys, fmt.Appendf(nil, "%s/%02d", bucket, i))
		_, err := n.client.Put(t.Context(), keys[i], make([]byte, testValueBytes), client.WriteOptions{})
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
		if wg.Wait(); held.Load() > 2*testBudgetBytes {
			t.Errorf("the callers hold %d bytes", held.Load())
		}
		account.Close()
		for _, key := range []string{"plain/00", "atomic/00"} {
			if v, err := n.client.Get(t.Context(), []byte(key), client.ReadOptions{}); err != nil ||
				len(v.All[0]) != testValueBytes {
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
		if err != nil || count < testValues {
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
		key, value := []byte("atomic/k"), bytes.Repeat([]byte{'v'}, testValueBytes)
		request := n.memories[0].NewAccount(nil)
		defer request.Close()
		for range 2 {
			if _, err := n.client.Put(t.Context(), key, value, client.WriteOptions{}); err != nil {
				t.Fatal(err)
			}
			request.Charge(testBudgetBytes/4*3 - n.memories[0].Metrics().UsedBytes) // all that large requests get
		}
		if refused := n.memories[0].Metrics().Refused; refused > 0 {
			t.Errorf("%d refusals", refused)
		}
	})
}

// Each read released its reservation before its response was counted, which admitted the next read.
func TestResponsesOfFinishedReadsCannotExceedTheBudget(t *testing.T) {
	m := budget.NewMemory(testBudgetBytes)
	n, lease := &Node{options: NodeOptions{Memory: m}}, m.NewAccount(nil).NewLease()
	response, held := make([]byte, testValueBytes), 0
	for range testValues {
		held += len(n.ReserveResponse(lease, wire.KindRead, nil, response, 0))
	}
	if held < testBudgetBytes/4*3 || held > testBudgetBytes {
		t.Errorf("responses of %d bytes were kept", held)
	}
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
