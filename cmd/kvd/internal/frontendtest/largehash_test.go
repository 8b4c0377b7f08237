package frontendtest

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

var partitionOfTag = ring.PartitionOf([]byte("t"))

// hsetLarge returns a command that creates a hash of about 10 pages, followed by its reply.
func hsetLarge(key string) string {
	line := "HSET " + key
	for i := range 130 {
		line += fmt.Sprintf(" f%d %0140d", i, i)
	}
	return line + " => 130"
}

// onePartition limits a sweeper to the partition of the hash tag t, which keeps a pass short.
type onePartition struct{ frontend.Store }

func (s onePartition) Ring(ctx context.Context) (wire.Ring, error) {
	r, err := s.Store.Ring(ctx)
	if err == nil {
		owners := make([][]int, len(r.Owners))
		owners[partitionOfTag] = r.Owners[partitionOfTag]
		r.Owners = owners
	}
	return r, err
}

// sweep runs a pass on a node, as if the given time had passed.
func (c *simCluster) sweep(node int, after time.Duration) (deleted int, err error) {
	s := hashpages.Sweeper{Store: onePartition{c.process(node).store}}
	return s.Pass(c.t.Context(), time.Now().Add(after))
}

// storedHashes returns the number of large hashes with the hash tag t of which a part is stored.
func (c *simCluster) storedHashes() int {
	ids := map[hashpages.ID]bool{}
	err := c.process(0).store.ScanPartitions(c.t.Context(), []ring.Partition{partitionOfTag}, nil, nil, 0,
		client.ReadOptions{}, func(key []byte, _ client.Values) error {
			if id, _, ok := hashpages.ParsePart(key); ok {
				ids[id] = true
			}
			return nil
		})
	if err != nil {
		c.t.Fatal(err)
	}
	return len(ids)
}

func TestSweeperOnThreeNodes(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("starts three nodes")
	}
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var isRootUnreadable atomic.Bool
		c := startCluster(t, 1, 3, func(_ int, call storeCall) *fault {
			if isRootUnreadable.Load() && (call.method == "Get" || call.method == furtherKey) &&
				!ring.IsCompanion([]byte(call.key)) {
				return noQuorum
			}
			return nil
		})
		first := c.leaderOfTag()
		conn := c.process((first + 1) % 3).dial(viaRedis)
		conn.expect(t, hsetLarge("{t}a"), "COPY {t}a {t}expired => 1", "COPY {t}a {t}persisted => 1",
			"COPY {t}a {t}replaced => 1", "PEXPIRE {t}persisted 500 => 1", "PERSIST {t}persisted => 1",
			"PEXPIRE {t}expired 500 => 1", "COPY {t}a {t}recreated => 1", "PEXPIRE {t}recreated 500 => 1")

		// The first replica misses these writes, so its own data is outdated when it sweeps.
		c.kill(first, nil, vfs.KeepAll)
		time.Sleep(idleTimeout + time.Second)
		conn.expect(t, "RENAME {t}a {t}replaced => OK", hsetLarge("{t}recreated"))
		c.start(first)
		time.Sleep(time.Second)

		isRootUnreadable.Store(true)
		for _, after := range []time.Duration{0, time.Hour} {
			if n, err := c.sweep(first, after); n != 0 || err == nil {
				t.Fatalf("after failed reads, the sweeper has deleted %d keys, %v", n, err)
			}
		}
		isRootUnreadable.Store(false)
		for pass, want := range []int{6, 3, 3} { // the first pass starts the grace period
			for node := range 3 {
				if n, err := c.sweep(node, time.Duration(pass)*time.Hour); err != nil || n > 0 && node != first {
					t.Fatalf("node %d has deleted %d keys, %v", node, n, err)
				}
			}
			if got := c.storedHashes(); got != want {
				t.Fatalf("parts of %d hashes remain after pass %d, want %d", got, pass, want)
			}
		}
		for _, key := range []string{"{t}persisted", "{t}replaced", "{t}recreated"} {
			if got := conn.call("HGETALL " + key).text; strings.Count(got, "f") != 130 {
				t.Errorf("HGETALL %s: %.100s", key, got)
			}
		}
	})
}

// The pages of a hash are known only from its root, but must not take a request for each hash.
func TestMultiOnManyPagesDoesNotTimeOut(t *testing.T) {
	if testing.Short() {
		t.Skip("writes large hashes")
	}
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var isSlow atomic.Bool
		c := startCluster(t, 1, 1, func(_ int, call storeCall) *fault {
			if isSlow.Load() && call.method == "Transact" && !call.isWrite {
				time.Sleep(frontend.StoreTimeout / 10)
			}
			return nil
		})
		conn := c.process(0).dial(viaRedis)
		var commands []string
		for i := range 12 {
			conn.expect(t, hsetLarge(fmt.Sprint("h", i)))
			commands = append(commands, fmt.Sprintf("HSET h%d new v", i))
		}
		isSlow.Store(true)
		conn.expect(t, strings.Join(commands, "; ")+" => 1"+strings.Repeat(" 1", len(commands)-1))
	})
}
