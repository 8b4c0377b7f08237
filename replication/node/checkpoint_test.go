package node_test

import (
	"context"
	"errors"
	"io/fs"
	"syscall"
	"testing"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	. "kvd/replication/node"
)

// A server that shuts down cancels its requests and waits for them before it closes the database.
func TestCheckpointCopyStopsWithItsRequest(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	disk := vfs.NewMem()
	db := testnode.OpenOn(t, vfs.NewFault(disk, func(op vfs.Op) error {
		if op.Kind != vfs.OpLink {
			return nil
		}
		cancel()
		return syscall.EXDEV
	}), "d")
	c := client.NewClient(&testnode.Direct{Node: New(db, Options{})}, testnode.ErrLost)
	if err := c.Put(ctx, []byte("key"), []byte("value"), lsm.Sync); err != nil {
		t.Fatal(err)
	}
	if err := c.Checkpoint(ctx, "/copy"); err == nil || ctx.Err() == nil {
		t.Errorf("got %v; the context has %v", err, ctx.Err())
	}
	if names, err := disk.List("/copy"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("left %v, %v", names, err)
	}
}
