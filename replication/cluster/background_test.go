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
	"kvd/replication/internal/member/background"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

type nodeCaller struct{ *node.Node }

func (nodeCaller) Close() error { return nil }

// firstNodeClient returns a client that sends all requests to the first node.
func (l *localCluster) firstNodeClient() *client.ClusterClient {
	c := client.NewClusterClient([]string{"node"},
		func(string) (client.Caller, error) { return LocalCaller{l.nodes[0]}, nil }, nil)
	l.t.Cleanup(func() { _ = c.Close() })
	return c
}

// requestServer is a standalone node or a member.
type requestServer interface {
	Call(ctx context.Context, req, dst []byte) ([]byte, error)
}

// schedulerOf returns the scheduler of the background work of n, which server contains or is.
func schedulerOf(n *node.Node, server requestServer) *background.Scheduler {
	if c, isMember := server.(*Cluster); isMember {
		return c.workers.background
	}
	return n.Store().Scheduler()
}

// In simulated time, work takes no time unless the scheduler delays it.
func TestBulkWorkYieldsOnlyBesideRequests(t *testing.T) {
	testform.Slow(t)
	t.Run("standalone", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
			if err != nil || node.InitStandalone(db) != nil {
				t.Fatal("cannot create the database:", err)
			}
			defer db.Close()
			node := node.New(db, node.Options{})
			c := client.NewClusterClient([]string{"node"},
				func(string) (client.Caller, error) { return nodeCaller{node}, nil }, nil)
			defer c.Close()
			checkBulkWorkYields(t, node, node, c)
		})
	})
	t.Run("member", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			l := newLocalCluster(t, 3, switches{})
			checkBulkWorkYields(t, l.nodes[0].node, l.nodes[0], l.firstNodeClient())
		})
	})
}

func checkBulkWorkYields(t *testing.T, node *node.Node, server requestServer, c *client.ClusterClient) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	request := func(kind wire.Kind) func() error {
		return func() error {
			resp, _ := node.Call(ctx, (&wire.Request{Kind: kind}).AppendTo(nil), nil)
			_, err := wire.DecodeResponse(resp)
			return err
		}
	}
	scan := func(limit int) func() error {
		return func() error {
			return c.Scan(ctx, []byte("{a}"), []byte("{a}z"), limit, client.ReadOptions{},
				func([]byte, [][]byte) error { return nil })
		}
	}
	pairs, random := make([]client.Pair, 1000), rand.NewChaCha8([32]byte{})
	for i := range pairs {
		pairs[i] = client.Pair{Key: fmt.Append(nil, "{a}", i), Value: make([]byte, 10_000)}
		_, _ = random.Read(pairs[i].Value) // never fails
	}
	for _, isBusy := range []bool{false, true} {
		if err := errors.Join(c.PutAll(ctx, pairs, client.WriteOptions{}, nil), node.DB().Flush()); err != nil {
			t.Fatal(err)
		}
		go func() {
			for ; isBusy && ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
				_, _ = c.Get(ctx, []byte("missing"), client.ReadOptions{})
			}
		}()
		for _, work := range []struct {
			name   string
			run    func() error
			yields bool
		}{
			{"listing of 1 MB", scan(100), false},
			{"series of 100 listings", func() (err error) {
				for range 100 {
					err = errors.Join(err, scan(15)())
				}
				return err
			}, false},
			{"long scan", scan(0), true},
			{"long scan with a high limit", scan(1 << 20), true},
			// These two could not stop yielding before their deadline.
			{"listing of 10 MB", scan(len(pairs)), false},
			{"long scan of an older client", func() error { return scanWithoutLimit(ctx, server) }, false},
			{"scrub", request(wire.KindScrub), true},
			{"compaction", func() error {
				err := c.PutAll(ctx, pairs[:2], client.WriteOptions{}, nil)
				return errors.Join(err, request(wire.KindCompact)())
			}, true},
		} {
			for range 5 {
				time.Sleep(time.Second)
				schedulerOf(node, server).Observe()
			}
			began := time.Now()
			err := work.run()
			took := time.Since(began)
			if err != nil || (took > 20*time.Millisecond) != (isBusy && work.yields) || took > time.Second {
				t.Errorf("with requests: %v; the %s took %v (error %v)", isBusy, work.name, took, err)
			}
		}
	}
	cancel()
	time.Sleep(2 * time.Second) // until the requests and the timers of the scheduler have ended
}

// scanWithoutLimit requests the pages of the hash tag {a} as clients up to version 0.6 do.
func scanWithoutLimit(ctx context.Context, server requestServer) error {
	op := wire.Op{Kind: wire.KindPage, Part: wire.AllKeys, Lower: []byte("{a}"), Upper: []byte("{a}z")}
	if _, isMember := server.(*Cluster); isMember {
		op.Part = ring.PartitionOf(op.Lower)
	}
	for {
		resp, err := server.Call(ctx, op.Encode(), nil)
		if err != nil || wire.Status(resp[0]) != wire.StatusOK {
			return fmt.Errorf("response %q, error %v", resp, err)
		}
		if _, hasMore, err := wire.AdvancePage(&op, resp[1:]); err != nil || !hasMore {
			return err
		}
	}
}
