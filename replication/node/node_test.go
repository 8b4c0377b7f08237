package node_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication"
	. "kvd/replication/node"
	"kvd/replication/wire"
)

func TestVerbs(t *testing.T) {
	c, node, _ := testnode.New(t)
	ctx := t.Context()
	if err := c.Put(ctx, []byte("k"), []byte("value"), lsm.Sync); err != nil {
		t.Fatal(err)
	}
	got, err := c.Get(ctx, []byte("k"), []byte("before "))
	if err != nil || string(got) != "before value" {
		t.Errorf("Get: %q, %v", got, err)
	}
	got, err = c.Get(ctx, []byte("nothing"), []byte("before"))
	if !errors.Is(err, lsm.ErrNotFound) || string(got) != "before" {
		t.Errorf("Get of nothing: %q, %v", got, err)
	}
	var b lsm.Batch
	b.Put([]byte("a"), nil)
	b.Delete([]byte("k"))
	b.Put([]byte("b"), []byte("2"))
	if err := c.Apply(ctx, &b, lsm.Async); err != nil || b.Len() != 3 {
		t.Errorf("Apply: %v, batch of %d", err, b.Len())
	}
	if _, err := c.Get(ctx, []byte("k"), nil); !errors.Is(err, lsm.ErrNotFound) {
		t.Errorf("a deleted key: %v", err)
	}
	if err := c.Delete(ctx, []byte("a"), lsm.NoSync); err != nil {
		t.Error(err)
	}
	for name, err := range map[string]error{
		"ping": c.Ping(ctx), "flush": c.Flush(ctx), "compact": c.Compact(ctx, nil, []byte("z")),
		"checkpoint": c.Checkpoint(ctx, "/copy"),
	} {
		if err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	if err := c.Checkpoint(ctx, "copy"); err == nil {
		t.Error("a checkpoint to a relative path")
	}
	report, err := c.Scrub(ctx)
	if err != nil || report.Files < 2 || report.Bytes == 0 || report.Found != 0 {
		t.Errorf("Scrub: %+v, %v", report, err)
	}
	raw, err := c.Status(ctx)
	var s replication.Status
	if err == nil {
		err = json.Unmarshal(raw, &s)
	}
	if err != nil || s.Version != "test" || s.Requests["get"] != 3 || s.Engine.State != "healthy" {
		t.Errorf("Status: %s, %v", raw, err)
	}
	m := node.Metrics()
	if op := m.Ops[wire.KindGet-1]; op.Kind != wire.KindGet || op.OK != 3 || op.Duration.Count() != 3 {
		t.Errorf("metrics of get: %+v", op)
	}
}

func TestErrorsComeThroughTyped(t *testing.T) {
	c, node, d := testnode.New(t)
	ctx := t.Context()
	long, large := make([]byte, lsm.MaxKeyBytes+1), make([]byte, lsm.MaxValueBytes+1)
	var late lsm.Batch
	late.Put(nil, nil)
	for name, err := range map[string]error{
		"put":    c.Put(ctx, long, nil, lsm.Sync),
		"get":    second(c.Get(ctx, nil, nil)),
		"delete": c.Delete(ctx, long, lsm.Sync),
		"apply":  c.Apply(ctx, &late, lsm.Sync),
	} {
		if _, ok := errors.AsType[*lsm.KeySizeError](err); !ok {
			t.Errorf("%s: %v, want a *KeySizeError", name, err)
		}
	}
	if e, ok := errors.AsType[*lsm.ValueSizeError](c.Put(ctx, []byte("k"), large, lsm.Sync)); !ok ||
		e.Bytes != len(large) {
		t.Error("a large value is no *ValueSizeError")
	}
	// What the client would not send, the node refuses by itself.
	r := wire.Request{Kind: wire.KindPut, Key: long}
	out, _ := d.Call(ctx, r.AppendTo(nil), nil)
	_, err := wire.DecodeResponse(out)
	if e, ok := errors.AsType[*lsm.KeySizeError](err); !ok || e.Bytes != len(long) {
		t.Errorf("the node responds to a long key with % x", out)
	}
	var b lsm.Batch
	for i := range 3 {
		b.Put([]byte{byte(i), 1}, large[:4<<20])
	}
	if _, ok := errors.AsType[*wire.ApplySizeError](c.Apply(ctx, &b, lsm.Sync)); !ok {
		t.Error("a large batch is no *ApplySizeError")
	}

	d.Fail = testnode.ErrLost
	if err := c.Put(ctx, []byte("k"), nil, lsm.Sync); !errors.Is(err, wire.ErrInDoubt) ||
		!errors.Is(err, testnode.ErrLost) {
		t.Errorf("a write without a response: %v", err)
	}
	d.Fail = errors.New("never sent")
	if err := c.Put(ctx, []byte("k"), nil, lsm.Sync); errors.Is(err, wire.ErrInDoubt) {
		t.Errorf("a write that was not sent: %v", err)
	}
	d.Fail = nil

	node.Drain()
	if err := c.Put(ctx, []byte("k"), nil, lsm.Sync); !errors.Is(err, wire.ErrDraining) {
		t.Errorf("while draining: %v", err)
	}
	if err := c.Ping(ctx); err != nil {
		t.Errorf("ping while draining: %v", err)
	}
	if m := node.Metrics(); m.Refused != 1 || !m.Draining {
		t.Errorf("metrics: %+v", m)
	}
}

func TestClosedEngine(t *testing.T) {
	c, node, _ := testnode.New(t)
	if err := node.DB().Close(); err != nil {
		t.Fatal(err)
	}
	if err := c.Put(t.Context(), []byte("k"), nil, lsm.Sync); !errors.Is(err, lsm.ErrClosed) {
		t.Errorf("Put: %v", err)
	}
	if _, err := c.Get(t.Context(), []byte("k"), nil); !errors.Is(err, lsm.ErrClosed) {
		t.Errorf("Get: %v", err)
	}
}

func second[T any](_ T, err error) error { return err }

// TestScanModel compares scans of random ranges and limits with a sorted list.
func TestScanModel(t *testing.T) {
	testform.Slow(t)
	seed := testform.Seed(t)
	r := rand.New(rand.NewPCG(seed, 2))
	c, _, _ := testnode.New(t)
	ctx := t.Context()
	type pair struct{ k, v string }
	var model []pair
	for i := range 3000 {
		p := pair{fmt.Sprintf("%05d", i*7), strings.Repeat("v", r.IntN(2000))}
		if i == 1500 {
			p.v = strings.Repeat("w", 2<<20) // larger than a page
		}
		model = append(model, p)
		if err := c.Put(ctx, []byte(p.k), []byte(p.v), lsm.NoSync); err != nil {
			t.Fatal(err)
		}
	}
	for range 60 {
		lo, hi := fmt.Sprintf("%05d", r.IntN(22000)), fmt.Sprintf("%05d", r.IntN(22000))
		if r.IntN(4) == 0 {
			lo = ""
		}
		if r.IntN(4) == 0 {
			hi = ""
		}
		limit := 0
		if r.IntN(2) == 0 {
			limit = 1 + r.IntN(3000)
		}
		var want, got []pair
		for _, p := range model {
			if p.k >= lo && (hi == "" || p.k < hi) && (limit == 0 || len(want) < limit) {
				want = append(want, p)
			}
		}
		keys := 0
		err := c.Scan(ctx, []byte(lo), []byte(hi), limit, func(k, v []byte) error {
			got = append(got, pair{string(k), string(v)})
			return nil
		})
		if err == nil {
			err = c.ScanKeys(ctx, []byte(lo), []byte(hi), limit, func(k []byte) error {
				if string(k) != want[keys].k {
					return fmt.Errorf("key %q at %d", k, keys)
				}
				keys++
				return nil
			})
		}
		if err != nil || !slices.Equal(got, want) || keys != len(want) {
			t.Fatalf("seed %d: scan [%s,%s) limit %d: %d pairs and %d keys of %d, %v", seed, lo, hi,
				limit, len(got), keys, len(want), err)
		}
	}
	stop := errors.New("enough")
	if err := c.Scan(ctx, nil, nil, 0, func(_, _ []byte) error { return stop }); err != stop {
		t.Errorf("Scan returns %v, not its callback's error", err)
	}
	done, cancel := context.WithCancel(ctx)
	cancel()
	err := c.Scan(done, nil, nil, 0, func(_, _ []byte) error { return nil })
	if !errors.Is(err, context.Canceled) {
		t.Errorf("Scan with an ended context: %v", err)
	}
}

func TestHotPathsDoNotAllocate(t *testing.T) {
	for layout, begin := range map[string]func(*lsm.DB) error{"objects": InitStandalone, "plain": ClaimStandalone} {
		t.Run(layout, func(t *testing.T) { checkAllocations(t, begin) })
	}
}

func checkAllocations(t *testing.T, begin func(*lsm.DB) error) {
	c, node, _ := testnode.NewWith(t, begin)
	key, value := []byte("a key of some length"), bytes.Repeat([]byte("v"), 150)
	if err := c.Put(t.Context(), key, value, lsm.Sync); err != nil {
		t.Fatal(err)
	}
	get := (&wire.Request{Kind: wire.KindGet, Key: key}).AppendTo(nil)
	put := (&wire.Request{Kind: wire.KindPut, Durability: lsm.NoSync, Key: key, Value: value}).AppendTo(nil)
	durable := (&wire.Request{Kind: wire.KindPut, Durability: lsm.Sync, Key: key, Value: value}).AppendTo(nil)
	buf := make([]byte, 0, 1<<10)
	if testform.Race {
		return // it makes pools forget
	}
	read := (&wire.Op{Kind: wire.KindRead, Key: key, TellExpiry: true}).Encode()
	write := (&wire.Op{Kind: wire.KindWrite, Key: key, Value: value}).Encode()
	for name, req := range map[string][]byte{"durable put": durable, "write": write} {
		if n := testing.AllocsPerRun(200, func() {
			if _, _, ok := node.TryDefer(req, buf); !ok {
				t.Fatal("not deferred")
			}
		}); n != 0 {
			t.Errorf("%s: %v allocations in the node", name, n)
		}
	}
	for name, req := range map[string][]byte{"get": get, "put": put, "read": read} {
		if n := testing.AllocsPerRun(200, func() {
			if _, ok := node.TryCall(req, buf); !ok {
				t.Fatal("not answered inline")
			}
		}); n != 0 {
			t.Errorf("%s: %v allocations in the node", name, n)
		}
	}
	ctx := t.Context()
	if n := testing.AllocsPerRun(200, func() {
		if _, err := c.Get(ctx, key, buf[:0]); err != nil {
			t.Fatal(err)
		}
	}); n > 0 {
		t.Errorf("Client.Get: %v allocations", n)
	}
}

func BenchmarkNodeGet(b *testing.B) {
	c, node, _ := testnode.New(b)
	key := []byte("a key of some length")
	if err := c.Put(b.Context(), key, make([]byte, 150), lsm.NoSync); err != nil {
		b.Fatal(err)
	}
	req := (&wire.Request{Kind: wire.KindGet, Key: key}).AppendTo(nil)
	buf := make([]byte, 0, 1<<10)
	b.ReportAllocs()
	for b.Loop() {
		if _, ok := node.TryCall(req, buf); !ok {
			b.Fatal("not inline")
		}
	}
}

func BenchmarkNodePut(b *testing.B) {
	_, node, _ := testnode.New(b)
	req := (&wire.Request{Kind: wire.KindPut, Durability: lsm.NoSync, Key: []byte("a key of some length"),
		Value: make([]byte, 150)}).AppendTo(nil)
	buf := make([]byte, 0, 1<<10)
	b.ReportAllocs()
	for b.Loop() {
		if _, ok := node.TryCall(req, buf); !ok { // a memtable is full
			_, _ = node.Call(b.Context(), req, buf)
		}
	}
}

// The health command of ac710e0 looks for "lsm: disk full" and "lsm: writes suspended" in the state.
func TestStatusKeepsTheReleasedPrefixOfTheEngineState(t *testing.T) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	n := New(db, Options{})
	if got := n.Status().Engine.State; got != "healthy" {
		t.Errorf("open database: %q", got)
	}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	if got, want := n.Status().Engine.State, "lsm: "+lsm.ErrClosed.Error(); got != want {
		t.Errorf("closed database: %q, want %q", got, want)
	}
}
