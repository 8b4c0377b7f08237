package executor

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func hasPeers() bool { return true }

// runBurst passes transactions of 10 keys through turns, and returns the longest time that one has taken.
func runBurst(t *testing.T, n int, work func()) (longest time.Duration) {
	all := newTurns(8192)
	var mu sync.Mutex
	var clients sync.WaitGroup
	for range n {
		clients.Go(func() {
			if w := all.join(10, hasPeers); w != nil {
				if err := all.await(t.Context(), w); err != nil {
					t.Error(err)
				}
			}
			began := time.Now()
			work()
			all.leave(10, time.Since(began), turnTime)
			mu.Lock()
			defer mu.Unlock()
			longest = max(longest, time.Since(began))
		})
	}
	clients.Wait()
	return longest
}

func TestBurstOnABusyNodeKeepsItsTransactionsShort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		processor := make(chan struct{}, 1)
		longest := runBurst(t, 3000, func() {
			processor <- struct{}{}
			time.Sleep(5 * time.Millisecond)
			<-processor
		})
		if longest > 2*turnTime {
			t.Errorf("a transaction has taken %v", longest)
		}
	})
}

func TestBurstToDistantReplicasGetsManyTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var running, most atomic.Int64
		runBurst(t, 5000, func() {
			if n := running.Add(1); n > most.Load() {
				most.Store(n)
			}
			time.Sleep(240 * time.Millisecond)
			running.Add(-1)
		})
		if n := most.Load(); n < 700 || n > 819 {
			t.Errorf("%d transactions have run at once", n)
		}
	})
}

func TestCanceledWaiterGivesUpItsTurn(t *testing.T) {
	all := newTurns(0)
	all.join(initialTurnKeys-1, hasPeers)
	large, small := all.join(2, hasPeers), all.join(1, hasPeers)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if all.await(ctx, large) == nil || all.await(t.Context(), small) != nil || all.used != initialTurnKeys {
		t.Errorf("%d keys are in flight", all.used)
	}
}

func TestDistantPeersDoNotMakeTransactionsRunOneAtATime(t *testing.T) {
	for _, roundTrip := range []time.Duration{time.Millisecond, 80 * time.Millisecond, 200 * time.Millisecond} {
		all := newTurns(8192)
		hasPeers := func() bool { return true }
		for range 100 {
			all.join(200, hasPeers)
		}
		for range 20 {
			all.leave(200, 7*roundTrip, targetTurnTime(roundTrip))
		}
		if all.limit <= initialTurnKeys {
			t.Errorf("at a round trip of %v, the limit has fallen to %d keys", roundTrip, all.limit)
		}
	}
}
