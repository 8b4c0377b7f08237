package node_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/localtxn"
	. "kvd/replication/node"
	"kvd/replication/wire"
)

func TestFullStandaloneNodeCanBeEmptied(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	options, d := testnode.SmallDisk(), new(testnode.Direct)
	open := func() {
		db, err := lsm.Open("data", options)
		if err == nil {
			err = InitStandalone(db)
		}
		if err != nil {
			t.Fatal(err)
		}
		d.Node = New(db, Options{})
	}
	open()
	defer func() { _ = d.Node.DB().Close() }()
	c := client.NewClusterClient([]string{"here"}, func(string) (client.Caller, error) { return d, nil },
		wire.ErrInDoubt)
	defer c.Close()
	a, b := []byte("atomic/a"), []byte("atomic/b")
	if err := d.Node.Update(t.Context(), func(txn localtxn.Txn) error {
		txn.Put(a, []byte("value"), 0)
		txn.Put(b, []byte("value"), 0)
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	testnode.FillAndEmpty(t, c, func() bool { return d.Node.DB().Disk().IsFull }, func() {
		if err := d.Node.DB().Close(); err != nil { // the next change begins a round of versions
			t.Fatal(err)
		}
		open()
		for i := 0; !d.Node.DB().Disk().IsFull; i++ { // Close has released the space of the WAL
			filler := make([]byte, 50_000)
			rand.NewChaCha8([32]byte{}).Read(filler)
			_, _ = c.Put(t.Context(), fmt.Append(nil, "filler", i), filler, client.WriteOptions{})
		}
		var steps [3]error
		refused := d.Node.Status().Engine.Disk.Refused
		err := d.Node.Update(t.Context(), func(txn localtxn.Txn) error {
			txn.Put([]byte("atomic/new"), nil, 0)
			steps[0] = txn.Step()
			txn.Delete(a)
			steps[1] = txn.Step()
			txn.PutFor(b, txn.Get(b).Value, 60_000)
			steps[2] = txn.Step()
			return nil
		})
		if err != nil || !errors.Is(steps[0], lsm.ErrDiskFull) || steps[1] != nil || steps[2] != nil {
			t.Fatalf("a put, a delete and a new expiry time in one commit: %v, %v", steps, err)
		}
		if now := d.Node.Status().Engine.Disk.Refused; now == refused {
			t.Error("the refused put was not counted")
		}
	})
}

// A deletion of a small pair takes almost as much space as the pair until it is compacted.
func TestDeletingHalfOfTheSmallKeysFreesAStandaloneNode(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	disk := vfs.NewMem()
	disk.SetCapacity(3 << 20)
	db, err := lsm.Open("data", lsm.Options{FS: disk, Ballast: true})
	if err == nil {
		err = InitStandalone(db)
	}
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	d := &testnode.Direct{Node: New(db, Options{})}
	c := client.NewClusterClient([]string{"here"}, func(string) (client.Caller, error) { return d, nil },
		wire.ErrInDoubt)
	defer c.Close()
	// apply writes the 100 random keys of a batch, or deletes every other one.
	apply := func(ctx context.Context, batch uint64, deletes bool) error {
		var b lsm.Batch
		rng := rand.New(rand.NewPCG(batch, 0))
		for i := range 100 {
			if key := fmt.Appendf(nil, "{%d}%x%x", batch, rng.Uint64(), rng.Uint64()); !deletes {
				b.Put(key, []byte("role=customer"))
			} else if i%2 == 0 {
				b.Delete(key)
			}
		}
		_, err := c.Apply(ctx, &b, client.WriteOptions{})
		return err
	}
	var batches uint64
	for ; err == nil; batches++ {
		err = apply(t.Context(), batches, false)
	}
	if !errors.Is(err, lsm.ErrDiskFull) {
		t.Fatal(err)
	}
	for batch := range batches {
		if err := apply(t.Context(), batch, true); err != nil {
			t.Fatalf("deleting batch %d of %d: %v", batch, batches, err)
		}
	}
	for batch := range batches / 8 {
		testnode.UntilAccepted(t, "writing after the deletes", func(ctx context.Context) error {
			return apply(ctx, batches+batch, false)
		})
	}
}
