package frontendtest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

// onGoClients runs a test in simulated time, on a healthy cluster with more nodes than replicas.
func onGoClients(t *testing.T, holdsLevel bool, test func(t *testing.T, m *matrix)) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const nodes = 4
		m := &matrix{isUnreachable: make([]atomic.Bool, nodes), simCluster: &simCluster{t: t, inject: noFaults,
			net: simnet.New(1), processes: make([]*process, nodes), holdsLevel: holdsLevel}}
		t.Cleanup(m.calls.Wait)
		m.bootstrap()
		test(t, m)
	})
}

// pay moves 1 between two accounts in a read-modify-write cycle, and returns its attempts.
func pay(t *testing.T, s frontend.Store, from, to string, think time.Duration) (attempts int64) {
	keys := [][]byte{[]byte(from), []byte(to)}
	for err := client.ErrCondition; err != nil; attempts++ {
		var seen client.TxnResult
		if errors.Is(err, client.ErrCondition) && attempts < 100 {
			seen, err = s.Transact(t.Context(), client.Txn{Reads: keys, Hold: true})
		}
		if err != nil {
			t.Errorf("after %d attempts: %v", attempts, err)
			break
		}

		time.Sleep(think)
		var txn client.Txn
		for i, key := range keys {
			balance, _ := strconv.Atoi(string(seen.Reads[i].Value))
			txn.Checks = append(txn.Checks, client.Check{Key: key, If: client.IfVersion(seen.Reads[i].Version)})
			txn.Writes = append(txn.Writes, client.TxnWrite{Key: key, Value: fmt.Append(nil, balance+2*i-1)})
		}
		_, err = s.Transact(t.Context(), txn)
	}
	return attempts
}

// payTogether lets buyers pay one seller three times each, and checks that they seldom conflict. The
// first buyers outlast their holds once.
func payTogether(t *testing.T, stores []frontend.Store, prefix string, buyers int, think time.Duration) {
	t.Helper()
	const rounds, late = 3, 2
	var attempts atomic.Int64
	var all sync.WaitGroup
	for i := range buyers {
		s, buyer := stores[i%len(stores)], fmt.Sprint(prefix, "buyer", i)
		all.Go(func() {
			if i < late {
				_, _ = s.Transact(t.Context(), client.Txn{Reads: [][]byte{[]byte(prefix + "seller")}, Hold: true})
				time.Sleep(150 * time.Millisecond)
				_, _ = s.Transact(t.Context(), client.Txn{Writes: []client.TxnWrite{{Key: []byte(buyer), Add: true}},
					Checks: []client.Check{{Key: []byte(prefix + "seller"), If: client.IfVersion(1)}}})
			}
			for range rounds {
				attempts.Add(pay(t, s, buyer, prefix+"seller", think))
			}
		})
	}
	all.Wait()

	v, err := stores[0].Get(t.Context(), []byte(prefix+"seller"), client.ReadOptions{})
	payments := int64(rounds * buyers)
	if err != nil || fmt.Sprintf("%s", v.All) != fmt.Sprintf("[%d]", payments) || attempts.Load() > payments+2*late {
		t.Errorf("%s: %d payments took %d attempts, and the seller has %s: %v", prefix, payments, attempts.Load(),
			v.All, err)
	}
}

func (m *matrix) stores() (all []frontend.Store) {
	for i := range m.processes {
		all = append(all, m.process(i).store)
	}
	return all
}

// goStore has the methods of a Go client that payTogether needs.
type goStore struct {
	frontend.Store
	c *client.ClusterClient
}

func (s goStore) Transact(ctx context.Context, t client.Txn) (client.TxnResult, error) {
	return s.c.Transact(ctx, t)
}

// With Hold, a payment needed as many attempts as without it, about one for each buyer.
func TestHoldLetsPaymentsTakeTurns(t *testing.T) {
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o frontend.Options) {
		payTogether(t, []frontend.Store{o.Store}, "atomic/{bank}", 16, time.Millisecond)
		payTogether(t, []frontend.Store{o.Store}, "atomic/", 16, time.Millisecond)
	})
}

// The wait is longer than that after which a read is repeated, or a silent leader replaced.
func TestLongQueueForAHoldKeepsItsOrderThroughAllNodes(t *testing.T) {
	onGoClients(t, false, func(t *testing.T, m *matrix) {
		stores := m.stores()
		for i := range m.processes {
			stores = append(stores, goStore{stores[0], m.newGoClient(i, i%2 == 0)})
		}
		payTogether(t, stores, "atomic/{bank}", 24, 30*time.Millisecond)
		payTogether(t, stores, "atomic/", 24, 30*time.Millisecond)
	})
}

func TestAdditionsDoNotStarveAHolder(t *testing.T) {
	onGoClients(t, false, func(t *testing.T, m *matrix) {
		const hot = "atomic/{t}hot"
		for _, keys := range [][]string{{hot, "atomic/{t}b"}, {hot, "atomic/b"}, {"atomic/b", hot}} {
			var isOver atomic.Bool
			var adders sync.WaitGroup
			for _, s := range m.stores() {
				adders.Go(func() {
					txn := client.Txn{Writes: []client.TxnWrite{{Key: []byte(keys[0]), Add: true, By: 1},
						{Key: []byte(keys[1]), Add: true, By: -1}}}
					for !isOver.Load() {
						if _, err := s.Transact(t.Context(), txn); err != nil {
							t.Error(err)
							return
						}
					}
				})
			}

			for range 3 {
				time.Sleep(30 * time.Millisecond)
				if n := pay(t, m.process(1).store, hot+"-buyer", hot, 10*time.Millisecond); n > 2 {
					t.Errorf("beside additions to %q, a payment took %d attempts", keys, n)
				}
			}
			isOver.Store(true)
			adders.Wait()
		}
	})
}

func TestChecksReleaseAndRenewHoldsAcrossPartitions(t *testing.T) {
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o frontend.Options) {
		keys := [][]byte{[]byte("atomic/a"), []byte("atomic/b")}
		checks := []client.Check{{Key: keys[0], If: client.IfAbsent}, {Key: keys[1], If: client.IfAbsent}}
		read := client.Txn{Reads: keys, Hold: true}
		for i, step := range []struct {
			pause time.Duration
			txn   client.Txn
			takes time.Duration
		}{
			{0, read, 0},
			{0, client.Txn{Reads: keys}, 0},
			{0, client.Txn{Reads: [][]byte{keys[1], keys[0]}, Hold: true}, 100 * time.Millisecond},
			{0, client.Txn{Checks: checks}, 0},
			{0, read, 0},
			{60 * time.Millisecond, client.Txn{Checks: checks, Hold: true}, 0},
			{0, client.Txn{Writes: []client.TxnWrite{{Key: keys[0]}, {Key: keys[1]}}}, 100 * time.Millisecond},
		} {
			time.Sleep(step.pause)
			began := time.Now()
			_, err := o.Store.Transact(t.Context(), step.txn)
			if took := time.Since(began); err != nil || took.Round(20*time.Millisecond) != step.takes {
				t.Errorf("step %d took %v, want %v: %v", i, took, step.takes, err)
			}
		}
	})
}

// countingTransport counts the requests of a Go client.
type countingTransport struct {
	*goTransport
	requests *atomic.Int64
}

func (c countingTransport) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	c.requests.Add(1)
	return c.goTransport.Call(ctx, req, dst)
}

// All but one of the concurrent calls of Expire failed and began again, so the work grew with the square of their
// number. Below feature level 11, Expire still writes the value back.
func TestSessionRefreshesDoNotCollide(t *testing.T) {
	for _, holdsLevel := range []bool{false, true} {
		t.Run(fmt.Sprint("holds level ", holdsLevel), func(t *testing.T) {
			onGoClients(t, holdsLevel, func(t *testing.T, m *matrix) {
				const parallel = 64
				var requests atomic.Int64
				c := client.NewClusterClient([]string{m.place.Members[0].Addr}, func(string) (client.Caller, error) {
					return struct{ client.Caller }{countingTransport{&goTransport{matrix: m}, &requests}}, nil
				}, errNoResponse)
				defer c.Close()

				key, ttl := []byte("atomic/session/1"), client.WriteOptions{TTL: time.Hour}
				if _, err := c.Put(t.Context(), key, make([]byte, 2000), ttl); err != nil {
					t.Fatal(err)
				}
				requests.Store(0)
				var page sync.WaitGroup
				for range parallel {
					page.Go(func() {
						if _, err := c.Expire(t.Context(), key, ttl); err != nil {
							t.Error(err)
						}
					})
				}
				page.Wait()
				if n := requests.Load(); n < parallel || n > 3*parallel {
					t.Errorf("%d refreshes took %d requests", parallel, n)
				}
			})
		})
	}
}

// Each script held its first key while it waited for its second, until the holds ended. The waits also counted as the
// run time of a slow script, which failed after three conflicts.
func TestScriptsThatFindTheirKeysDoNotWaitForEachOther(t *testing.T) {
	onGoClients(t, false, func(t *testing.T, m *matrix) {
		const clients, rounds, accounts = 24, 8, 8
		const script = "redis.call('decr',ARGV[1]);redis.call('incr',ARGV[2]);return(1)"
		var all sync.WaitGroup
		for i := range clients {
			conn, rng := m.process(i%len(m.processes)).dial(viaRedis), rand.New(rand.NewPCG(uint64(i), 0))
			all.Go(func() {
				for range rounds {
					pair := rng.Perm(accounts)
					if r := conn.redis("eval", script, "0", fmt.Sprint(pair[0]), fmt.Sprint(pair[1])); r.text != "1" {
						t.Errorf("the reply is %s", r.text)
						return
					}
				}
			})
		}
		all.Wait()
	})
}

func TestOnlyTheFirstReadOfACycleWaits(t *testing.T) {
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o frontend.Options) {
		a, b, c := []byte("atomic/a"), []byte("atomic/b"), []byte("atomic/c")
		read := func(ctx context.Context, keys ...[]byte) {
			if _, err := o.Store.Transact(ctx, client.Txn{Reads: keys, Hold: true}); err != nil {
				t.Fatal(err)
			}
		}
		read(t.Context(), a)
		ctx, cycle := client.WithCycle(t.Context())
		read(ctx, a)
		read(t.Context(), b)

		began := time.Now()
		read(ctx, a)
		read(ctx, b, c)
		if took := time.Since(began); took > 20*time.Millisecond || cycle.Waited() < 80*time.Millisecond {
			t.Errorf("the first read took %v, and the others %v", cycle.Waited(), took)
		}
		time.Sleep(10 * time.Millisecond)
		_, err := o.Store.Add(t.Context(), c, 1, client.WriteOptions{})
		if took := time.Since(began); err != nil || took < 80*time.Millisecond {
			t.Errorf("a write to a key of a later read took %v: %v", took, err)
		}
	})
}
