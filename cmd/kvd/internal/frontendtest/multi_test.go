package frontendtest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
	"kvd/replication/client"
)

// These tests are about a MULTI on several hash tags, which a cluster at feature level 10 applies in
// steps. See also spanning_test.go.

// multi sends commands between MULTI and EXEC.
func (c *connection) multi(lines ...string) response {
	q := request{isMulti: true}
	for _, line := range lines {
		q.commands = append(q.commands, command{protocol: viaRedis, line: line})
	}
	return c.do(q)
}

func (r response) results() (all []string) {
	for _, x := range r.replies {
		all = append(all, x.text)
	}
	return all
}

// Each pair of increments must take effect together, or not at all, also when a leader is killed.
func TestAdjacentCommandsOfAMultiAreAtomic(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startHeldCluster(t, 3, noFaults)
		r.process(0).dial(viaRedis).expect(t, "MSET {t}1 0 {t}2 0 => OK")
		var isOver atomic.Bool
		var clients sync.WaitGroup
		var executed atomic.Int64
		for i := range 8 {
			conn := r.process(i % 2).dial(viaRedis)
			// Clients with the same order would get equal results even if their commands alternated.
			first, second := fmt.Sprint(1+i/4), fmt.Sprint(2-i/4)
			clients.Go(func() {
				for !isOver.Load() {
					a, b := fmt.Sprint("{a", i%4, "}"), fmt.Sprint("{b", i%3, "}")
					got := conn.multi("INCR "+a+first, "INCR "+a+second, "INCR "+b+first, "PING", "INCR "+b+second)
					x := got.results()
					if got.has(unknown) || got.has(notExecuted) || x[0] != x[1] || x[2] != x[4] || x[3] != "PONG" {
						t.Errorf("client %d: %v", i, got)
						return
					}
					executed.Add(1)
					time.Sleep(20 * time.Millisecond)
				}
			})
		}

		time.Sleep(time.Second)
		r.kill(2, rand.New(rand.NewPCG(1, 0)), vfs.KeepNone)
		before := executed.Load()
		time.Sleep(3 * time.Second)
		isOver.Store(true)
		clients.Wait()
		if before == 0 || executed.Load() == before {
			t.Errorf("%d transactions before the failure, and %d in all", before, executed.Load())
		}
	})
}

func TestSeveralHashTagsAreRefusedAtTheOlderFeatureLevel(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		startHeldCluster(t, 1, noFaults).process(0).dial(viaRedis).expect(t,
			"MSET a 1 b 2 => OK", "RENAME a c => CROSSSLOT", "MSETNX c 1 d 2 => CROSSSLOT",
			"EVAL redis.call('del','a')redis.call('del','b') 1 a => CROSSSLOT", "INCR a; INCR b => 2 3",
			"WATCH a b => OK", "INCR a; INCR b => CROSSSLOT", "MGET a b => [2 3]", "DEL a b c d => 2")
	})
}

func TestAdjacentCommandsThatExceedATransactionRunOneByOne(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := startHeldCluster(t, 1, noFaults).process(0).dial(viaRedis)
		conn.expect(t, "MSET {t}1 0 {t}2 0 => OK")
		lines := series(6, "SET {t}# "+strings.Repeat("v", 1<<20))

		got := conn.multi(append(lines, "INCR {t}1", "SET other v")...).results()
		if len(got) != 8 || got[5] != "OK" || !strings.HasPrefix(got[6], notANumber) || got[7] != "OK" {
			t.Errorf("got %.100q", got)
		}
	})
}

// concurrentStore lets the reads of one request wait at the same time, as on a real node.
type concurrentStore struct{ frontend.Store }

func (s concurrentStore) GetAll(ctx context.Context, keys [][]byte, o client.ReadOptions) ([]client.Values, error) {
	all, errs := make([]client.Values, len(keys)), make([]error, len(keys))
	frontend.Concurrently(len(keys), func(i int) { all[i], errs[i] = s.Get(ctx, keys[i], o) })
	return all, errors.Join(errs...)
}

// withSlowReads runs a test in which the duration counts successive reads of the store.
func withSlowReads(t *testing.T, test func(t *testing.T, c *simCluster, readTime time.Duration)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const readTime = 10 * time.Millisecond
		c := startCluster(t, 1, 1, func(_ int, call storeCall) *fault {
			if !call.isWrite {
				time.Sleep(readTime)
			}
			return nil
		})
		p := c.process(0)
		if err := p.close(); err != nil {
			t.Fatal(err)
		}
		p.frontEnds = startFrontEnds(t,
			frontend.Options{Store: concurrentStore{queueingStore{p.store}}, Cluster: p.node, Memory: p.memory})
		test(t, c, readTime)
	})
}

func TestReadsShareRoundTrips(t *testing.T) {
	withSlowReads(t, func(t *testing.T, c *simCluster, readTime time.Duration) {
		conn := c.process(0).dial(viaRedis)
		conn.expectPipeline(t, series(100, "SET k# v# => OK")...)
		pairs := strings.Split(strings.Join(series(50, "GET k#; TTL k#"), "; "), "; ")
		for name, send := range map[string]func(){
			"a MULTI": func() {
				if got := conn.multi(series(100, "GET k#")...).results(); !slices.Equal(got, series(100, "v#")) {
					t.Errorf("got %q", got)
				}
			},
			"a MULTI that writes first": func() {
				conn.multi(append([]string{"SET k1 v1"}, series(99, "GET k#")...)...)
			},
			"pairs":              func() { conn.pipeline(pairs...) },
			"a few keys in turn": func() { conn.pipeline(slices.Repeat(series(4, "GET k#"), 25)...) },
		} {
			began := time.Now()
			send()
			if reads := time.Since(began) / readTime; reads > 20 {
				t.Errorf("%s: 100 reads took %d round trips", name, reads)
			}
		}
	})
}

// A writer increments the keys in descending order, so reads in ascending order never see a value
// that is lower than the one before. Concurrent reads would.
func TestReadsOfAMultiKeepTheirOrder(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const keys = 8
		var calls atomic.Uint64
		c := startCluster(t, 1, 1, func(_ int, call storeCall) *fault {
			if !call.isWrite {
				time.Sleep(time.Duration(calls.Add(1)*7%10) * time.Millisecond)
			}
			return nil
		})
		writer, reader := c.process(0).dial(viaRedis), c.process(0).dial(viaRedis)
		writer.expectPipeline(t, series(keys, "SET k# 0 => OK")...)
		var isOver atomic.Bool
		var writes sync.WaitGroup
		writes.Go(func() {
			for round := 0; !isOver.Load(); round++ {
				for i := keys; i > 0; i-- {
					writer.call(fmt.Sprint("INCR k", i))
					time.Sleep(time.Duration(1+round%5*round%5) * time.Millisecond)
				}
			}
		})

		for range 100 {
			got := reader.multi(series(keys, "GET k#")...).results()
			if len(got) != keys || !slices.IsSortedFunc(got, byNumber) {
				t.Errorf("got %q", got)
				break
			}
		}
		isOver.Store(true)
		writes.Wait()
	})
}
