package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/node"
)

// Work that would have ended in time failed, because it yielded to requests until its deadline.
func TestBulkWorkDoesNotYieldUntilItsDeadline(t *testing.T) {
	testform.Slow(t)
	for _, isMember := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			if isMember {
				l := newLocalCluster(t, 3, switches{})
				checkBulkDeadlines(t, l.nodes[0].node, l.nodes[0], l.firstNodeClient())
				return
			}
			db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
			if err != nil || node.InitStandalone(db) != nil {
				t.Fatal("cannot create the database:", err)
			}
			defer db.Close()
			node := node.New(db, node.Options{})
			c := client.NewClusterClient([]string{"node"},
				func(string) (client.Caller, error) { return nodeCaller{node}, nil }, nil)
			defer c.Close()
			checkBulkDeadlines(t, node, node, c)
		})
	}
}

func checkBulkDeadlines(t *testing.T, node *node.Node, server requestServer, c *client.ClusterClient) {
	_, isMember := server.(*Cluster)
	ctx, cancel := context.WithCancel(t.Context())
	pairs, random := make([]client.Pair, 2000), rand.NewChaCha8([32]byte{})
	for i := range pairs {
		pairs[i] = client.Pair{Key: fmt.Append(nil, "{a}", i), Value: make([]byte, 10_000)}
		_, _ = random.Read(pairs[i].Value) // never fails
	}
	if err := errors.Join(c.PutAll(ctx, pairs, client.WriteOptions{}, nil), node.DB().Flush(),
		c.PutAll(ctx, pairs[:2], client.WriteOptions{}, nil)); err != nil {
		t.Error(err)
	}
	go func() {
		for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
			_, _ = c.Get(ctx, []byte("missing"), client.ReadOptions{})
		}
	}()
	check := func(name string, run func(ctx context.Context) error) {
		for range 5 {
			time.Sleep(time.Second)
			schedulerOf(node, server).Observe()
		}
		// Work takes no simulated time, so all the time that passes is that of yielding.
		const timeout = 80 * time.Millisecond
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		began := time.Now()
		if err, took := run(ctx), time.Since(began); err != nil || took == 0 || took > timeout*2/3 {
			t.Errorf("member: %v; the %s took %v (error %v)", isMember, name, took, err)
		}
	}
	check("scan", func(ctx context.Context) error {
		keys := 0
		err := c.Scan(ctx, []byte("{a}"), []byte("{a}z"), 0, client.ReadOptions{},
			func([]byte, [][]byte) error { keys++; return nil })
		if err == nil && keys != len(pairs) {
			return fmt.Errorf("%d keys", keys)
		}
		return err
	})
	if single := client.NewClient(nodeCaller{node}, nil); !isMember {
		check("scan of a single node", func(ctx context.Context) error {
			return single.Scan(ctx, nil, nil, 0, func(_, _ []byte) error { return nil })
		})
		check("scrub", func(ctx context.Context) error { _, err := single.Scrub(ctx); return err })
		check("compaction", func(ctx context.Context) error { return single.Compact(ctx, nil, nil) })
	}
	cancel()
	time.Sleep(2 * time.Second) // until the requests and the timers of the scheduler have ended
}
