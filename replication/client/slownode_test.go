package client

import (
	"context"
	"encoding/json"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/wire"
)

// delayedCluster has the nodes a, b and c, each of which is the first owner of a third of the keys.
type delayedCluster struct {
	delay      atomic.Int64 // of node a
	isReported atomic.Bool  // the members find a slow
	othersDown atomic.Bool
}

type delayedNode struct {
	*delayedCluster
	addr string
}

func (delayedNode) Close() error      { return nil }
func (n delayedNode) Connected() bool { return n.addr == "a" || !n.othersDown.Load() }

func (delayedNode) Connect(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

func (n delayedNode) Call(_ context.Context, req, _ []byte) ([]byte, error) {
	if wire.Kind(req[0]) == wire.KindRing {
		r, _ := decodeRing(scriptedRing(1, "a", "b", "c"))
		for i := range r.Owners {
			r.Owners[i] = []int{i % 3, (i + 1) % 3, (i + 2) % 3}
		}
		if n.isReported.Load() {
			r.Members[0].Slow = new(wire.Slowness)
		}
		text, err := json.Marshal(r)
		return append([]byte{byte(wire.StatusOK)}, text...), err
	}
	if time.Sleep(time.Millisecond); n.addr == "a" {
		time.Sleep(time.Duration(n.delay.Load()))
	}
	if wire.Kind(req[0]) == wire.KindRead {
		return wire.AppendOpError(nil, &wire.UnavailableError{Need: 2}), nil
	}
	return wire.AppendWritten(nil, nil, nil), nil
}

// lateWrites returns a function that writes for some time, and counts the writes above 1 ms.
func (tc *delayedCluster) lateWrites(t *testing.T) func(time.Duration) int {
	c := NewClusterClient([]string{"a"},
		func(addr string) (Caller, error) { return delayedNode{tc, addr}, nil }, errNoResponse)
	t.Cleanup(func() { _ = c.Close() })
	return func(length time.Duration) (late int) {
		for i, end := 0, time.Now().Add(length); time.Now().Before(end); i++ {
			began := time.Now()
			if _, err := c.Put(t.Context(), fmt.Append(nil, i), nil, WriteOptions{}); err != nil {
				t.Fatal(err)
			}
			if time.Since(began) > time.Millisecond {
				late++
			}
			time.Sleep(5 * time.Millisecond)
		}
		return late
	}
}

func TestClientAvoidsSlowNodeUntilMembersSeeItRecover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tc delayedCluster
		write := tc.lateWrites(t)
		tc.delay.Store(int64(30 * time.Millisecond))
		write(3 * time.Second)
		tc.isReported.Store(true)
		if late := write(time.Minute) + tc.lateWrites(t)(time.Second); late > 0 {
			t.Errorf("%d writes went to the slow node", late)
		}
		tc.isReported.Store(false)
		tc.delay.Store(1) // harmless, but recognizable
		if write(15 * time.Second); write(time.Second) == 0 {
			t.Error("the node gets no writes after its recovery")
		}
	})
}

// All nodes were marked as failed, and each request first waited for the dead ones.
func TestLastRunningNodePrecedesDeadOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tc delayedCluster
		write := tc.lateWrites(t)
		tc.othersDown.Store(true)
		tc.delay.Store(int64(2 * slowAfter))
		write(5 * time.Second)
		tc.delay.Store(0)
		if late := write(5 * time.Second); late > 0 {
			t.Errorf("%d writes waited for a dead node", late)
		}
	})
}
