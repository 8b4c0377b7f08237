package frontendtest

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/simnet"
)

func TestOnlyASortedSetAboveOneValueNeedsTheFeatureLevel(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("starts three nodes")
	}
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := &cluster{t: t, inject: noFaults, net: simnet.New(1), processes: make([]*process, 3),
			maxLevel: new(uint64(ring.Caches))}
		conn := c.bootstrap().process(0).dial(viaRedis)
		add := func(i int) string { return fmt.Sprint("ZADD a 1 ", strings.Repeat("m", 60_000), i) }
		for i := range 17 {
			conn.expect(t, add(i)+" => 1")
		}
		conn.expect(t, add(17)+" => ERR sorted sets above 1 MiB are not available yet", "ZCARD a => 17")
		c.releaseLevel()
		conn = c.process(0).dial(viaRedis)
		for i, line := range []string{"ZADD a 2 small", add(17)} {
			conn.expect(t, line+" => 1")
			if level := c.process(0).node.Ring().Level; level != []uint64{ring.Caches, ring.LRUCaches}[i] {
				t.Errorf("after %.20s, the feature level is %d", line, level)
			}
		}
		c.process(1).dial(viaRedis).expect(t, "ZADD a 3 last; SET b 1 => 1 OK", "ZRANK a small => 18")
	})
}

// zaddLarge returns a command that adds 200 members of 400 bytes, which are enough for pages.
func zaddLarge(key, prefix string) string {
	return "ZADD " + key + " " + strings.Join(series(200, "# "+prefix+"#"+strings.Repeat("m", 400)), " ")
}

func TestSimulationOfAMultiCallsOnlyDamagedPagesCorrupt(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var beforePeek atomic.Pointer[func()]
		p := startCluster(t, 1, 1, func(_ int, call storeCall) *fault {
			if call.method == "Transact" && ring.IsCompanion([]byte(call.key)) {
				if interfere := beforePeek.Swap(nil); interfere != nil {
					(*interfere)()
				}
			}
			return nil
		}).process(0)
		conn, other := p.dial(viaRedis), p.dial(viaRedis)
		for i := range 18 { // raises the feature level
			conn.expect(t, fmt.Sprint("ZADD huge 1 ", strings.Repeat("m", 60_000), i, " => 1"))
		}
		hset, _, _ := strings.Cut(hsetLarge("h"), " => ")
		conn.expect(t, // the commands read the pages that earlier ones have created
			"SET a 1; "+zaddLarge("{t}z", "a")+"; ZADD {t}z 1 x; "+zaddLarge("{t}z", "b")+" => OK 200 1 200",
			"SET a 1; "+zaddLarge("{t}z", "c")+"; ZADD {t}z 500 y => OK 200 1",
			"SET a 1; RENAME {t}z {t}y; ZADD {t}y 2 z; RENAME {t}y {t}z => OK OK 1 OK",
			"SET a 1; "+hset+"; HSET h new 1; HGET h new => OK 130 1 1")
		for i, first := range []string{"TYPE {t}z", "EXPIRE {t}z 1000"} {
			beforePeek.Store(new(func() { other.expect(t, fmt.Sprint("ZADD {t}z 1 other", i, " => 1")) }))
			got := conn.exec("SET a 1", first, fmt.Sprint("ZADD {t}z 1 own", i)).texts()
			if !strings.HasSuffix(got, " 1") || beforePeek.Load() != nil {
				t.Errorf("after %s and a concurrent change: %s", first, got)
			}
		}

		err := p.store.ScanPartitions(t.Context(), []ring.Partition{partitionOfTag}, nil, nil, 0, client.ReadOptions{},
			func(key []byte, v client.Values) (err error) {
				if ring.IsCompanion(key) {
					_, err = p.store.Delete(t.Context(), key, client.WriteOptions{})
				}
				return err
			})
		if err != nil {
			t.Fatal(err)
		}
		if got := conn.exec("SET a 2", "ZADD {t}z 1 last").texts(); !strings.Contains(got, "cannot be decoded") {
			t.Errorf("without the pages: %s", got)
		}
	})
}

func TestMultiBeyondANativeTransactionWritesALargeSortedSet(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	withSecondBucket(t, func(t *testing.T, conn *connection) {
		const size, reads = 1 << 20, 70
		conn.expect(t, fmt.Sprintf("SETRANGE a %d x => %d", size-1, size))
		for i := range 18 {
			conn.expect(t, fmt.Sprint("ZADD z 1 ", strings.Repeat("m", 60_000), i, " => 1"))
		}
		got := conn.exec(append(slices.Repeat([]string{"GETRANGE a -1 -1"}, reads), "ZADD z 1 new")...).texts()
		if want := strings.Repeat("x ", reads) + "1"; got != want {
			t.Errorf("got %q", got)
		}
	})
}

func TestStandaloneNodeWithAHeldLevelKeepsSortedSetsInOneValue(t *testing.T) {
	t.Parallel()
	o := standaloneIn(t, "linearizable")
	for i, level := range []uint64{ring.Caches, ring.LRUCaches, ring.Caches} {
		o.MaxFeatureLevel = &level
		f := startFrontEnds(t, o)
		defer f.close()
		conn := f.dial(viaRedis)
		for _, line := range []string{zaddLarge("z", fmt.Sprint(i, "-")) + " => 200",
			fmt.Sprintf("EVAL return(redis.call('zadd','z',1,%d)) 1 z => 1", i)} {
			conn.expect(t, line)
			v, err := o.Store.Get(t.Context(), append(o.Prefix(), 'z'), client.ReadOptions{})
			if err != nil || hashpages.IsRoot(v.All[0]) != (level == ring.LRUCaches) {
				t.Errorf("step %d: %.4s has written the wrong format for level %d: %v", i, line, level, err)
			}
		}
	}
}
