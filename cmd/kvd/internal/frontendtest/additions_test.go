package frontendtest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/node"
	"kvd/replication/ring"
)

// sale takes an item from the stock, and adds it to the sold ones.
func sale(prefix, idempotencyKey string) client.Txn {
	stock, sold := []byte(prefix+"stock"), []byte(prefix+"sold")
	return client.Txn{IdempotencyKey: idempotencyKey, Checks: []client.Check{{Key: stock, If: client.IfAtLeast(1)}},
		Writes: []client.TxnWrite{{Key: stock, Add: true, By: -1}, {Key: sold, Add: true, By: 1}}}
}

// Clients repeat each sale through any node until they know its outcome. Each must get an item of its own.
func TestRepeatedSalesCountOnceUnderFaults(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("a seed takes about a second")
	}
	t.Parallel()
	for seed := range map[bool]uint64{false: 1, true: 4}[isLong] {
		t.Run(fmt.Sprint("seed ", seed+1), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { simulateSales(t, seed+1) })
		})
	}
}

func simulateSales(t *testing.T, seed uint64) {
	const items = 1000
	n := &nemesis{rng: rand.New(rand.NewPCG(seed, 0)), usual: simnet.Faults{Jitter: 4 * time.Millisecond}}
	n.simCluster = startCluster(t, seed, 3, n.inject)
	n.process(0).dial(viaRedis).expect(t, fmt.Sprint("SET stock ", items, " => OK"))

	var sales atomic.Int64
	var sums sync.Map
	var isOver atomic.Bool
	var clients sync.WaitGroup
	for id := range 4 {
		clients.Go(func() {
			rng := rand.New(rand.NewPCG(seed, uint64(id+1)))
			for i, failures := 0, 0; !isOver.Load() || failures > 0; {
				time.Sleep(time.Duration(rng.IntN(400)) * time.Millisecond)
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				r, err := n.process(rng.IntN(3)).store.Transact(ctx, sale("atomic/", fmt.Sprint(id, "-", i)))
				cancel()
				if err != nil {
					if failures++; failures == 500 {
						t.Errorf("a sale keeps failing: %v", err)
						return
					}
					continue
				}

				i, failures = i+1, 0
				sales.Add(1)
				var left, sold int
				_, err = fmt.Sscan(string(r.Writes[0].Value)+" "+string(r.Writes[1].Value), &left, &sold)
				if _, isRepeated := sums.Swap(sold, id); isRepeated || left+sold != items || err != nil {
					t.Errorf("a sale has the result %+v; another has it too: %v", r, isRepeated)
				}
			}
		})
	}
	n.run(&history{counts: map[string]int{}})
	isOver.Store(true)
	clients.Wait()
	time.Sleep(idleTimeout + 10*time.Second) // an attempt in doubt may still be running

	sold := sales.Load()
	n.process(0).dial(viaRedis).expect(t, fmt.Sprintf("MGET stock sold => [%d %d]", items-sold, sold))
	if sold < 10 {
		t.Errorf("only %d items were sold", sold)
	}
}

// An addition is like a put of its sum: it needs a condition, and the value must not grow.
func TestAdditionsOnAFullDisk(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	onEach := map[string]func(t *testing.T) (*frontEnds, frontend.Store, *vfs.Mem){
		"standalone": func(t *testing.T) (*frontEnds, frontend.Store, *vfs.Mem) {
			disk := vfs.NewMem()
			disk.SetCapacity(256 << 20)
			raiseLevel(t, disk)
			n := startLimited(t, disk, frontend.Options{})
			return n.frontEnds, n.options.Store, disk
		},
		"cluster": func(t *testing.T) (*frontEnds, frontend.Store, *vfs.Mem) {
			c := startCluster(t, 1, 1, noFaults)
			return c.process(0).frontEnds, c.process(0).store, c.disks[0]
		},
	}
	for name, start := range onEach {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, store, disk := start(t)
				c := f.dial(viaRedis)
				c.expect(t, "MSET {t}stock 10 {t}sold 8 => OK")
				fillThroughRedis(t, c, disk)

				checked := sale("atomic/{t}", "")
				unchecked := client.Txn{Writes: checked.Writes}
				for i, step := range []struct {
					txn  client.Txn
					want error
				}{{unchecked, client.ErrDiskFull}, {checked, nil}, {checked, client.ErrDiskFull}} {
					if _, err := store.Transact(t.Context(), step.txn); !errors.Is(err, step.want) {
						t.Errorf("step %d: %v", i, err)
					}
				}
				c.expect(t, "MGET {t}stock {t}sold => [9 9]")
			})
		})
	}
}

// raiseLevel gives the standalone node on a disk the feature level of this version. The node must not be running.
func raiseLevel(t *testing.T, disk *vfs.Mem) {
	db, err := lsm.Open("/db", lsm.Options{FS: disk})
	if err != nil {
		t.Fatal(err)
	}
	if err = node.InitStandalone(db); err == nil {
		_, err = node.RaiseLevel(db)
	}
	if err := errors.Join(err, db.Close()); err != nil {
		t.Fatal(err)
	}
}

func TestBoundsAndAdditionsAreRefusedBelowTheirFeatureLevel(t *testing.T) {
	onGoClients(t, true, func(t *testing.T, m *matrix) {
		standalone := frontend.Standalone(storetest.HeldNode(t))
		defer standalone.Close()
		key := []byte("atomic/n")
		for i, s := range []frontend.Store{standalone, m.process(0).store,
			goStore{m.process(0).store, m.newGoClient(1, false)}} {
			_, single := s.PutIf(t.Context(), key, key, client.IfAtMost(0), client.WriteOptions{})
			_, add := s.Transact(t.Context(), client.Txn{Writes: []client.TxnWrite{{Key: key, Add: true, By: 1}}})
			_, bound := s.Transact(t.Context(), client.Txn{Checks: []client.Check{{Key: key, If: client.IfAtMost(0)}}})
			for _, err := range []error{single, add, bound} {
				if !errors.Is(err, client.ErrTxnUnsupported) || !strings.Contains(err.Error(), "level 11") {
					t.Errorf("store %d: %v", i, err)
				}
			}
		}
	})
}

func TestAdditionsInACacheKeepOnlyAVisibleExpiry(t *testing.T) {
	testform.Slow(t)
	onCaches(t, 3, ring.Cache{TTL: 24 * time.Hour}, func(r *cacheRig) {
		if r.cluster == nil { // it has begun at the feature level of version 1.2
			r.nodes[0].stop()
			raiseLevel(r.t, r.disk)
			r.attach(0)
		}
		n := r.nodes[0]
		keys := []string{"atomic/a", "atomic/b", "atomic/c", "atomic/d"}
		r.put(keys[1], "1", 2*time.Hour)
		r.put(keys[2], "1", 0)
		time.Sleep(time.Second)

		for range keys { // each is the home once
			var txn client.Txn
			for _, key := range keys {
				txn.Writes = append(txn.Writes, client.TxnWrite{Key: []byte(key), Add: true, By: 1})
			}
			result, err := n.store.Transact(r.t.Context(), txn)
			r.must(err)
			time.Sleep(time.Second) // until the first node has the writes

			for i, key := range keys {
				stored, err := n.node.Storage().Get([]byte(key))
				r.must(err)
				ttl := time.Until(time.UnixMilli(stored.Expires))
				isKept := ttl.Round(time.Hour) == 2*time.Hour && !result.Writes[i].Expires.IsZero()
				isRenewed := 24*time.Hour-ttl < 1500*time.Millisecond && result.Writes[i].Expires.IsZero()
				if isKept != (key == "atomic/b") || isKept == isRenewed {
					r.t.Errorf("%s is stored with the TTL %v, and reported as %+v", key, ttl, result.Writes[i])
				}
			}
			keys = append(keys[1:], keys[0])
		}
	})
}
