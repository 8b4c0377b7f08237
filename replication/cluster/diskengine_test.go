package cluster

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// These tests use real engines, because the simulator's disk is only a model of them.

func TestFullClusterCanBeEmptied(t *testing.T) {
	testform.Slow(t)
	// The test cannot use synctest: a throttled write sleeps while others wait for its partition's
	// mutex, which stops the simulated clock.
	if !testform.Race { // there, other tests would slow writes down until they count as refused
		t.Parallel()
	}
	l := newLocalClusterOn(t, 3, func(int) lsm.Options { return testnode.SmallDisk() })
	l.awaitBootstrap()
	testnode.FillAndEmpty(t, l.client(), func() bool {
		full := 0
		for _, n := range l.nodes {
			if n.node.DB().Disk().IsFull {
				full++
			}
		}
		return full >= 2
	}, func() {})
}

func TestMemberWithHungDiskStepsAsideAndReturns(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("the engine takes five seconds to report a stall")
	}
	t.Parallel()
	var frozen sync.RWMutex
	l := newLocalClusterOn(t, 3, func(i int) lsm.Options {
		return lsm.Options{RejectWhenStalled: true, FS: vfs.NewFault(vfs.NewMem(), func(vfs.Op) error {
			if i == 0 {
				frozen.RLock()
				defer frozen.RUnlock()
			}
			return nil
		})}
	})
	l.awaitBootstrap()
	c, hung := l.client(), l.nodes[0]
	testnode.SetBucket(t, c, "atomic", "linearizable")
	writeAll := func() {
		for i := range 40 {
			testnode.UntilAccepted(t, "writing", func(ctx context.Context) error {
				_, err := c.Put(ctx, fmt.Append(nil, []string{"k", "atomic/"}[i%2], i), nil, client.WriteOptions{})
				return err
			})
		}
	}
	put := (&wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Level: ring.All, Durability: lsm.Sync}).AppendTo(nil)
	putAtHung := func(ctx context.Context) error {
		resp, _ := hung.Call(ctx, put, nil)
		_, err := wire.DecodeResponse(resp)
		return err
	}
	writeAll()
	frozen.Lock()
	thaw := sync.OnceFunc(frozen.Unlock)
	defer thaw()
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	if err := putAtHung(ctx); !errors.Is(err, wire.ErrInDoubt) {
		t.Errorf("a write that waits for the disk: %v", err)
	}
	testnode.UntilAccepted(t, "waiting for the stall", func(context.Context) error {
		if s := hung.Node().Status(); !strings.Contains(s.Health.NotReady, "disk") {
			return errors.New("the member is ready")
		}
		return nil
	})
	if err := putAtHung(t.Context()); !errors.Is(err, lsm.ErrSuspended) || errors.Is(err, wire.ErrInDoubt) {
		t.Errorf("a write during the stall: %v", err)
	}
	writeAll()
	if _, err := c.Members(t.Context(), nil, false); err != nil {
		t.Errorf("listing the members: %v", err)
	}
	thaw()
	testnode.UntilAccepted(t, "writing after the stall", putAtHung)
	if why := hung.Node().Health().NotReady; why != "" {
		t.Errorf("not ready: %s", why)
	}
}
