package client

import (
	"context"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/wire"
)

// markBad marks an address as failed without starting a probe.
func markBad(c *ClusterClient, addr string) {
	c.update(func(t *routingTable) { t.failed = withEntry(t.failed, addr, true) })
}

// The shared timer reports the same attempts, at the same times, as one timer per attempt would.
func TestSlowAttemptsAreReportedOnTime(t *testing.T) {
	for seed := range uint64(20) {
		synctest.Test(t, func(t *testing.T) {
			rng, start := rand.New(rand.NewPCG(seed, 0)), time.Now()
			var mu sync.Mutex
			var got, want []string
			f := inFlight{onSlow: func(key []byte) {
				mu.Lock()
				defer mu.Unlock()
				got = append(got, string(key)+" at "+time.Since(start).String())
			}}
			var wg sync.WaitGroup
			for i := range 100 {
				time.Sleep(time.Duration(1+rng.IntN(1<<rng.IntN(11))) * time.Millisecond)
				key := strconv.Itoa(i)
				takes := time.Duration(rng.IntN(400))*time.Millisecond + time.Microsecond
				if takes > slowAfter {
					want = append(want, key+" at "+(time.Since(start)+slowAfter).String())
				}
				wg.Go(func() {
					a := exchanges.Get().(*exchange)
					f.begin(a, []byte(key))
					time.Sleep(takes)
					f.end(a)
					a.recycle()
				})
			}
			wg.Wait()
			time.Sleep(slowAfter)
			synctest.Wait()
			if !slices.Equal(got, want) || f.isArmed || f.oldest != nil || f.newest != nil {
				t.Errorf("seed %d: armed %v, reported\n%v, want\n%v", seed, f.isArmed, got, want)
			}
		})
	}
}

// cannedNode responds to all requests for keys in the same way, without allocating anything else.
type cannedNode struct{ ring, response []byte }

func (n *cannedNode) Close() error { return nil }

func (n *cannedNode) Call(_ context.Context, req, dst []byte) ([]byte, error) {
	if req[0] == byte(wire.KindRing) {
		return append(dst, n.ring...), nil
	}
	return append(dst, n.response...), nil
}

func (n *cannedNode) CallBy(ctx context.Context, _ time.Time, req, dst []byte) ([]byte, error) {
	return n.Call(ctx, req, dst)
}

// A successful call allocates only its response, and does not take the client's mutex.
func TestCallAllocatesOnlyTheResponse(t *testing.T) {
	n := &cannedNode{scriptedRing(1, "a"), wire.AppendOutcome(nil, &wire.Outcome{Version: 1})}
	c := NewClusterClient([]string{"a"}, func(string) (Caller, error) { return n, nil }, nil)
	defer c.Close()
	key, value := []byte("k"), make([]byte, 100)
	call := func() {
		op := wire.Op{Key: key, Make: wire.Change{Value: value}}
		if _, err := c.change(t.Context(), &op, WriteOptions{}); err != nil {
			t.Fatal(err)
		}
	}
	call()
	c.mu.Lock()
	defer c.mu.Unlock()
	if allocs := testing.AllocsPerRun(1000, call); allocs > 1 && !testform.Race {
		t.Errorf("%v allocations per call, want 1", allocs)
	}
}
