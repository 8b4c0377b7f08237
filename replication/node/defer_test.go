package node_test

import (
	"errors"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/member/replica"
	. "kvd/replication/node"
	"kvd/replication/wire"
)

// TestDeferredWrites asks a node for writes of every kind as the transport does, and looks after a
// power cut what of them is there.
func TestDeferredWrites(t *testing.T) {
	mem := vfs.NewMem()
	var broken atomic.Bool
	fsys := vfs.NewFault(mem, func(o vfs.Op) error {
		if broken.Load() && o.Kind == vfs.OpSync && strings.Contains(o.Name, ".wal") {
			return syscall.EIO
		}
		return nil
	})
	db, err := lsm.Open("/db", lsm.Options{FS: fsys})
	if err != nil {
		t.Fatal(err)
	}
	node := New(db, Options{})
	var b lsm.Batch
	b.Put([]byte("in a batch"), []byte("2"))
	b.Delete([]byte("gone"))
	requests := []wire.Request{
		{Kind: wire.KindPut, Durability: lsm.Sync, Key: []byte("gone"), Value: []byte("0")},
		{Kind: wire.KindPut, Durability: lsm.Sync, Key: []byte("put"), Value: []byte("1")},
		{Kind: wire.KindApply, Durability: lsm.Sync, Ops: wire.AppendOperations(nil, &b)},
		{Kind: wire.KindDelete, Durability: lsm.Sync, Key: []byte("nothing")},
	}
	var tags []byte
	var arrived []time.Time
	for _, r := range requests {
		out, tag, ok := node.TryDefer(r.AppendTo(nil), nil)
		if _, err := wire.DecodeResponse(out); !ok || err != nil {
			t.Fatalf("%v: deferred %v, %v", r.Kind, ok, err)
		}
		tags, arrived = append(tags, tag), append(arrived, time.Now())
	}
	if instead := node.Settle(tags, arrived); instead != nil {
		t.Fatalf("Settle: % x", instead)
	}
	for kind, want := range map[wire.Kind]uint64{wire.KindPut: 2, wire.KindApply: 1, wire.KindDelete: 1} {
		op := node.Metrics().Ops[kind-1]
		if op.OK != want || op.Failed != 0 || op.Duration.Count() != want {
			t.Errorf("metrics of %v: %+v", kind, op)
		}
	}
	after, err := lsm.Open("/db", lsm.Options{FS: mem.Crash(nil, vfs.KeepNone)})
	if err != nil {
		t.Fatal(err)
	}
	for key, want := range map[string]string{"put": "1", "in a batch": "2", "gone": ""} {
		got, err := after.Get([]byte(key))
		if string(got) != want || errors.Is(err, lsm.ErrNotFound) != (want == "") {
			t.Errorf("%s after a power cut: %q, %v", key, got, err)
		}
	}
	if err := after.Close(); err != nil {
		t.Error(err)
	}

	broken.Store(true)
	if _, _, ok := node.TryDefer(requests[1].AppendTo(nil), nil); !ok {
		t.Fatal("not deferred")
	}
	_, err = wire.DecodeResponse(node.Settle(tags[1:2], arrived[1:2]))
	if !errors.Is(err, wire.ErrInDoubt) {
		t.Errorf("a sync that failed: %v", err)
	}
	// The sync failed for another request, before this one asked for it.
	_, err = wire.DecodeResponse(node.Settle(tags[1:2], arrived[1:2]))
	if !errors.Is(err, wire.ErrInDoubt) {
		t.Errorf("a sync of what failed before: %v", err)
	}
	if op := node.Metrics().Ops[wire.KindPut-1]; op.OK != 2 || op.Failed != 2 {
		t.Errorf("metrics: %+v", op)
	}
	_ = db.Close()
}

// TestDeferredAsyncWrites: without a sync they are in the file of the log when they are acknowledged,
// and beside one that has to survive a power cut they share its sync.
func TestDeferredAsyncWrites(t *testing.T) {
	mem := vfs.NewMem()
	var syncs, writes atomic.Int64
	fsys := vfs.NewFault(mem, func(o vfs.Op) error {
		switch {
		case !strings.Contains(o.Name, ".wal"):
		case o.Kind == vfs.OpSync:
			syncs.Add(1)
		case o.Kind == vfs.OpWriteAt:
			writes.Add(1)
		}
		return nil
	})
	db, err := lsm.Open("/db", lsm.Options{FS: fsys})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	node := New(db, Options{})
	settle := func(wantSync bool, all ...lsm.Durability) {
		t.Helper()
		syncsBefore, writesBefore := syncs.Load(), writes.Load()
		var tags []byte
		for i, d := range all {
			r := wire.Request{Kind: wire.KindPut, Durability: d, Key: []byte{byte(i)}, Value: []byte("v")}
			out, tag, ok := node.TryDefer(r.AppendTo(nil), nil)
			if _, err := wire.DecodeResponse(out); !ok || err != nil {
				t.Fatalf("deferred %v, %v", ok, err)
			}
			tags = append(tags, tag)
		}
		if instead := node.Settle(tags, make([]time.Time, len(tags))); instead != nil {
			t.Fatalf("Settle: % x", instead)
		}
		if synced := syncs.Load() > syncsBefore; synced != wantSync || writes.Load() == writesBefore {
			t.Errorf("%v: synced %v, %d writes", all, synced, writes.Load()-writesBefore)
		}
	}
	settle(false, lsm.Async, lsm.Async)
	settle(true, lsm.Async, lsm.Sync, lsm.Async)
	settle(false, lsm.Async)
	if op := node.Metrics().Ops[wire.KindPut-1]; op.OK != 6 || op.Failed != 0 {
		t.Errorf("metrics: %+v", op)
	}
}

// TestNotDeferred: what cannot be done at once, or not well, is left to Call.
func TestNotDeferred(t *testing.T) {
	_, node, _ := testnode.New(t)
	long := make([]byte, lsm.MaxKeyBytes+1)
	put := wire.Request{Kind: wire.KindPut, Durability: lsm.Sync, Key: []byte("k")}
	raw := put.AppendTo(nil)
	for name, req := range map[string][]byte{
		"a read":       (&wire.Request{Kind: wire.KindGet, Key: []byte("k")}).AppendTo(nil),
		"not so":       (&wire.Request{Kind: wire.KindPut, Durability: lsm.NoSync, Key: []byte("k")}).AppendTo(nil),
		"a long key":   (&wire.Request{Kind: wire.KindPut, Durability: lsm.Sync, Key: long}).AppendTo(nil),
		"half of it":   raw[:len(raw)-1],
		"a lone kind":  raw[:1],
		"nothing":      nil,
		"another kind": {200, byte(lsm.Sync)},
	} {
		if out, _, ok := node.TryDefer(req, []byte("dst")); ok || string(out) != "dst" {
			t.Errorf("%s: %q, %v", name, out, ok)
		}
	}
	large := wire.Request{Kind: wire.KindPut, Durability: lsm.NoSync, Key: []byte("k"),
		Value: make([]byte, replica.MaxInlineBytes)}
	if _, ok := node.TryCall(large.AppendTo(nil), nil); ok {
		t.Error("a large write is done at once")
	}
	node.Drain()
	if _, _, ok := node.TryDefer(raw, nil); ok {
		t.Error("a node that shuts down defers")
	}
	if n := node.Metrics().Ops[wire.KindPut-1].OK; n != 0 {
		t.Errorf("%d puts were done", n)
	}
}
