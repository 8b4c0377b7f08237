package node_test

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/lsm/vfs"
	. "kvd/replication/node"
	"kvd/replication/wire"
)

// serveInline offers op to the non-blocking methods of a node, as the transport does.
func serveInline(t *testing.T, node *Node, op wire.Op) ([]byte, bool) {
	t.Helper()
	if resp, ok := node.TryCall(op.Encode(), nil); ok {
		return resp, true
	}
	resp, tag, ok := node.TryDefer(op.Encode(), nil)
	if ok && node.Settle([]byte{tag}, []time.Time{time.Now()}) != nil {
		t.Fatal("Settle failed")
	}
	return resp, ok
}

// A node that serves requests inline when it can must not differ from one that always uses Call.
func TestInlineRequestsMatchCall(t *testing.T) {
	key, versioned, value := []byte("{t}k"), []byte("atomic/k"), []byte("v")
	read := wire.Op{Kind: wire.KindRead, Key: key, TellExpiry: true}
	others := []wire.Write{{Key: []byte("{t}a"), Value: value}, {Key: []byte("{t}b"), Tombstone: true}}
	steps := []struct {
		op       wire.Op
		isInline bool // in the object layout
	}{
		{read, true},
		{wire.Op{Kind: wire.KindWrite, Key: key, Value: value}, true},
		{read, true},
		{wire.Op{Kind: wire.KindWrite, Key: key, Durability: lsm.NoSync}, true},
		{read, true},
		{wire.Op{Kind: wire.KindWrite, Key: key, Value: value, Expires: wire.MaxExpires}, false},
		{read, true},
		{wire.Op{Kind: wire.KindWrite, Key: key, Value: value, Durability: lsm.Async}, true},
		{wire.Op{Kind: wire.KindWrite, Key: key, Tombstone: true}, false},
		{read, true},
		{wire.Op{Kind: wire.KindBatch, Key: key, Value: value, Others: others}, false},
		{wire.Op{Kind: wire.KindBatch, Key: key, Others: []wire.Write{{Key: []byte("atomic/{t}")}}}, false},
		{wire.Op{Kind: wire.KindWrite, Key: versioned, Value: value}, false},
		{wire.Op{Kind: wire.KindRead, Key: versioned}, false},
		{wire.Op{Kind: wire.KindWrite, Key: key, Value: make([]byte, budget.FreeBytes)}, true},
		{read, false}, // its response needs a reservation
		{wire.Op{Kind: wire.KindWrite, Key: key, Tombstone: true}, false},
		{wire.Op{Kind: wire.KindWrite, Key: key, HasContext: true}, false},
		{wire.Op{Kind: wire.KindWrite, Key: key, Expires: 1}, false},
		{wire.Op{Kind: wire.KindWrite, Key: key, Level: 2}, false},
		{wire.Op{Kind: wire.KindRead}, false},
	}
	for layout, begin := range map[string]func(*lsm.DB) error{"objects": InitStandalone, "plain": ClaimStandalone} {
		_, node, _ := testnode.NewWith(t, begin)
		_, reference, _ := testnode.NewWith(t, begin)
		for i, step := range steps {
			got, isInline := serveInline(t, node, step.op)
			if !isInline {
				got, _ = node.Call(t.Context(), step.op.Encode(), nil)
			}
			want, _ := reference.Call(t.Context(), step.op.Encode(), nil)
			if !bytes.Equal(got, want) || layout == "objects" && isInline != step.isInline {
				t.Errorf("%s, step %d: got %.40q (inline: %v), want %.40q", layout, i, got, isInline, want)
			}
		}
		for i, want := range reference.Metrics().Ops {
			if got := node.Metrics().Ops[i]; got.OK != want.OK || got.Failed != want.Failed {
				t.Errorf("%s: counted %+v, want %+v", layout, got, want)
			}
		}
	}
}

func TestInlineRequestsReportOnlyDurableData(t *testing.T) {
	mem := vfs.NewMem()
	openNode := func(fsys vfs.FS) *Node {
		db, err := lsm.Open("/db", lsm.Options{FS: fsys})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = db.Close() })
		if err := InitStandalone(db); err != nil {
			t.Fatal(err)
		}
		return New(db, Options{})
	}
	node := openNode(mem)
	key, versioned := []byte("k"), []byte("atomic/k")
	if _, ok := serveInline(t, node, wire.Op{Kind: wire.KindWrite, Key: key}); !ok {
		t.Fatal("the write was not served inline")
	}
	unsynced := wire.Request{Kind: wire.KindPut, Key: versioned, Durability: lsm.NoSync}
	_, _ = node.Call(t.Context(), unsynced.AppendTo(nil), nil)
	get := wire.Request{Kind: wire.KindGet, Key: versioned}
	read := wire.Op{Kind: wire.KindRead, Key: versioned}
	for _, req := range [][]byte{get.AppendTo(nil), read.Encode()} {
		if _, ok := node.TryCall(req, nil); ok {
			t.Errorf("%v: a version that is not durable was read inline", wire.Kind(req[0]))
		}
	}
	after := openNode(mem.Crash(nil, vfs.KeepNone))
	if _, err := after.Store().Get(nil, key); err != nil {
		t.Errorf("the acknowledged write after a power loss: %v", err)
	}
	if _, err := after.Store().Get(nil, versioned); !errors.Is(err, lsm.ErrNotFound) {
		t.Errorf("the unsynced write after a power loss: %v", err)
	}
}

func TestInlineWriteWaitsOnlyForItsDurability(t *testing.T) {
	_, node, _ := testnode.NewWith(t, InitStandalone)
	for _, d := range []lsm.Durability{lsm.NoSync, lsm.Async, lsm.Sync} {
		op := wire.Op{Kind: wire.KindWrite, Epoch: 1 << 20, Strict: true, Level: 1, Key: []byte("k"), Durability: d}
		_, isImmediate := node.TryCall(op.Encode(), nil)
		_, tag, isDeferred := node.TryDefer(op.Encode(), nil)
		if isImmediate != (d == lsm.NoSync) || isDeferred == isImmediate || (tag&SyncTag != 0) != (d == lsm.Sync) {
			t.Errorf("%v: immediate %v, deferred %v, tag %#x", d, isImmediate, isDeferred, tag)
		}
	}
}

func TestDrainingNodeServesNothingInline(t *testing.T) {
	_, node, _ := testnode.NewWith(t, InitStandalone)
	node.Drain()
	for _, kind := range []wire.Kind{wire.KindRead, wire.KindWrite} {
		if _, ok := serveInline(t, node, wire.Op{Kind: kind, Key: []byte("k")}); ok {
			t.Errorf("a %v was served", kind)
		}
	}
}
