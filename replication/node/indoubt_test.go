package node_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	. "kvd/replication/node"
	"kvd/replication/wire"
)

// A write that the engine has logged and made visible, but could not sync, is in doubt, not
// rejected.
func TestWriteThatMayHaveHappenedIsInDoubt(t *testing.T) {
	for _, fault := range []error{syscall.EIO, syscall.ENOSPC} {
		var on atomic.Bool
		fs := vfs.NewFault(vfs.NewMem(), func(o vfs.Op) error {
			if on.Load() && o.Kind == vfs.OpSync && strings.Contains(o.Name, ".wal") {
				return fault
			}
			return nil
		})
		db, err := lsm.Open("/db", lsm.Options{FS: fs})
		if err != nil {
			t.Fatal(err)
		}
		c := client.NewClient(&testnode.Direct{Node: New(db, Options{})}, testnode.ErrLost)
		ctx := context.Background()
		if err := c.Put(ctx, []byte("k"), []byte("old"), lsm.Sync); err != nil {
			t.Fatal(err)
		}
		on.Store(true)
		err = c.Put(ctx, []byte("k"), []byte("new"), lsm.Sync)
		if !errors.Is(err, wire.ErrInDoubt) {
			t.Errorf("%v: Put: %v, want it in doubt", fault, err)
		}
		err = c.Put(ctx, []byte("k"), []byte("newer"), lsm.Sync)
		if fault == syscall.EIO && (errors.Is(err, wire.ErrInDoubt) || !errors.Is(err, lsm.ErrReadOnly)) {
			t.Errorf("%v: the next Put: %v, want it refused", fault, err)
		}
		_ = db.Close() // reports the fault
	}
}

// If a deadline expires at the node just before it does at the client, the error must still match
// context.DeadlineExceeded.
func TestExpiredAtNodeIsDeadlineExceeded(t *testing.T) {
	c, node, _ := testnode.New(t)
	if err := c.Put(context.Background(), []byte("k"), []byte("v"), lsm.NoSync); err != nil {
		t.Fatal(err)
	}
	late, cancel := context.WithTimeout(context.Background(), 0)
	defer cancel()
	<-late.Done()
	r := wire.Request{Kind: wire.KindScan}
	response, err := node.Call(late, r.AppendTo(nil), nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := wire.DecodeResponse(response); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("%v, want one that is context.DeadlineExceeded", err)
	}
	response = wire.AppendWriteError(nil, context.DeadlineExceeded)
	if _, err := wire.DecodeResponse(response); !errors.Is(err, wire.ErrInDoubt) {
		t.Errorf("a write: %v, want it in doubt", err)
	}
}
