package cluster

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/internal/linear/attempt"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The leader is cut off while its handler increments a counter. The sender must get the only sum.
func TestInvocationSurvivesTheFailureOfItsLeader(t *testing.T) {
	testform.Slow(t)
	const invoked = "atomic/{t}invoked"
	for _, counter := range []string{invoked, "atomic/{t}other"} {
		for _, moment := range []string{"before the commit", "after the commit", "paused"} {
			t.Run(fmt.Sprint(counter, " ", moment), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { testInvocationFailover(t, invoked, counter, moment) })
			})
		}
	}
}

// Without the level, any purge since the ticket would leave a commit to a new key in doubt.
func TestCommitOfAnInvocationKeepsItsFeatureLevel(t *testing.T) {
	for _, hasNewFeatures := range []bool{false, true} {
		key, sent := []byte("atomic/new"), attempt.Attempt{ID: 1, HasNewFeatures: hasNewFeatures}
		_, invocation := withAttempt(t.Context(), key, sent.AppendTo(nil))
		commit, ok := (&invocationResult{trackedInvocation: invocation}).commitAttempt(key)
		if !ok || commit.HasNewFeatures != hasNewFeatures {
			t.Errorf("the commit of %+v is %+v, %v", sent, commit, ok)
		}
	}
}

func testInvocationFailover(t *testing.T, invoked, counter, moment string) {
	l := newLocalClusterWith(t, 3, func(int) lsm.Options { return lsm.Options{MemtableBytes: 1 << 20} },
		func(o *Options) { o.Buckets = ring.Atomic + "=linearizable" })
	l.awaitBootstrap()
	var isArmed atomic.Bool
	for i, c := range l.nodes {
		store := client.NewClusterClient([]string{"local"},
			func(string) (client.Caller, error) { return LocalCaller{c}, nil }, wire.ErrInDoubt)
		store.IsLocal = true
		defer store.Close()
		failAt := func(now string) {
			if now == moment && isArmed.Swap(false) {
				l.down[i].Store(true)
				if moment == "paused" {
					time.Sleep(time.Second)
					l.down[i].Store(false)
				}
			}
		}
		c.TrackInvocations()
		c.HandleInvocations(func(invocation context.Context, _ time.Time, _ []byte) []byte {
			failAt("paused")
			old, err := store.Get(invocation, []byte(counter), client.ReadOptions{})
			sum := append(slices.Concat(old.All...), '+')
			ctx, ok := WithVersionedResult(invocation, invocation, func(func(int) uint64) []byte { return sum })
			if failAt("before the commit"); err == nil && ok {
				_, err = store.Transact(ctx, client.Txn{Writes: []client.TxnWrite{{Key: []byte(counter), Value: sum}}})
			}
			if failAt("after the commit"); err != nil {
				return []byte(err.Error())
			}
			return sum
		})
	}
	second := l.place.Owners(ring.PartitionOf([]byte(invoked)))[1]
	sender := l.nodes[slices.IndexFunc(l.nodes, func(c *Cluster) bool { return c.options.Self == second })]
	for _, want := range []string{"+", "++", "+++"} {
		isArmed.Store(want == "++")
		began := time.Now()
		got, err := sender.Invoke(t.Context(), []byte(invoked), nil, true)
		took := time.Since(began)
		if err != nil || string(got) != want || took > 300*time.Millisecond || isArmed.Load() {
			t.Fatalf("%q after %v, want %q: %v", got, took, want, err)
		}
		time.Sleep(2 * wire.DefaultTimeout) // the old leader must not commit later
	}
}
