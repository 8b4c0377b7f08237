package node_test

import (
	"errors"
	"math/rand/v2"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestStandaloneMultiKeyWriteIsInDoubtAfterAFailedSync(t *testing.T) {
	var isBroken atomic.Bool
	g := &converter{t: t, fsys: vfs.NewFault(vfs.NewMem(), func(op vfs.Op) error {
		if isBroken.Load() && op.Kind == vfs.OpSync {
			return syscall.EIO
		}
		return nil
	})}
	g.open()
	defer g.db.Close()
	c := client.NewClusterClient([]string{"here"}, func(string) (client.Caller, error) {
		return &testnode.Direct{Node: g.node}, nil
	}, nil)
	defer c.Close()
	isBroken.Store(true)
	errs := make([]error, 4)
	c.PutEach(t.Context(), []client.Write{
		{Key: []byte("a"), Options: client.WriteOptions{Durability: lsm.Sync}},
		{Key: []byte("b"), Options: client.WriteOptions{Durability: lsm.Sync}},
		{Key: []byte("unsynced"), Options: client.WriteOptions{Durability: lsm.NoSync}},
		{Key: []byte("invalid"), Options: client.WriteOptions{Expires: time.Now().Add(-time.Hour)}},
	}, func(i int, _ client.Written, err error) { errs[i] = err })
	if !errors.Is(errs[0], wire.ErrInDoubt) || !errors.Is(errs[1], wire.ErrInDoubt) || errs[2] != nil ||
		!errors.Is(errs[3], wire.ErrBadRequest) || errors.Is(errs[3], wire.ErrInDoubt) {
		t.Errorf("errors %q", errs)
	}
	if m := g.node.Counters.Ops[wire.KindPut].Snapshot(wire.KindWrite); m.OK != 1 {
		t.Errorf("%d writes are counted as successful", m.OK)
	}
}

func TestStandaloneMultiKeyWriteTakesOneSyncAndSurvivesACrash(t *testing.T) {
	disk := vfs.NewMem()
	g := &converter{t: t, disk: disk}
	g.open()
	c := client.NewClusterClient([]string{"here"}, func(string) (client.Caller, error) {
		return &testnode.Direct{Node: g.node}, nil
	}, nil)
	defer c.Close()
	var writes []client.Write
	for i, p := range testnode.PairsInPartitions(100, ring.Partitions) {
		o := client.WriteOptions{Durability: []lsm.Durability{lsm.Async, lsm.Sync, lsm.NoSync}[i%3]}
		writes = append(writes, client.Write{Key: p.Key, Value: p.Value, Options: o})
	}
	before := g.db.Metrics().Log.Syncs
	c.PutEach(t.Context(), writes, func(_ int, _ client.Written, err error) {
		if err != nil {
			t.Error(err)
		}
	})
	if syncs := g.db.Metrics().Log.Syncs - before; syncs != 1 {
		t.Errorf("%d syncs", syncs)
	}
	running := g.db
	defer running.Close()
	g.disk = disk.Crash(rand.New(rand.NewPCG(1, 1)), vfs.KeepNone)
	g.open()
	defer g.db.Close()
	for _, w := range writes {
		if v, err := c.Get(t.Context(), w.Key, client.ReadOptions{}); err != nil || len(v.All) != 1 {
			t.Fatalf("%s after the crash: %q, %v", w.Key, v.All, err)
		}
	}
}
