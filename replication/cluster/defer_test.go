package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"testing"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// TestWhatIsOnDiskIsLeftToCall: a read of the disk on the goroutine that reads a stream had all
// requests of the stream wait for it.
func TestWhatIsOnDiskIsLeftToCall(t *testing.T) {
	single, node, _ := testnode.New(t)
	// Building Merkle trees and recovering acceptors would read the table too, and cache its blocks.
	l := newLocalCluster(t, 3, switches{Trees: true})
	c := l.client()
	ctx := t.Context()
	for i := range 100 {
		key := fmt.Appendf(nil, "key%d", i)
		if err := single.Put(ctx, key, []byte("v"), lsm.NoSync); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Put(ctx, key, []byte("v"), client.WriteOptions{Level: ring.All}); err != nil {
			t.Fatal(err)
		}
	}
	if err := errors.Join(node.DB().Flush(), l.nodes[0].node.DB().Flush()); err != nil {
		t.Fatal(err)
	}
	for i := range l.down[1:] {
		l.down[i+1].Store(true) // otherwise Call may have another replica read
	}
	get := (&wire.Request{Kind: wire.KindGet, Key: []byte("key50")}).AppendTo(nil)
	read := (&wire.Op{Kind: wire.KindRead, Key: []byte("key50"), Level: ring.One}).AppendTo(nil)
	for name, r := range map[string]struct {
		node interface {
			TryCall(req, dst []byte) ([]byte, bool)
			Call(ctx context.Context, req, dst []byte) ([]byte, error)
		}
		req []byte
	}{"a node": {node, get}, "a node of a cluster": {l.nodes[0], read}} {
		if _, ok := r.node.TryCall(r.req, nil); ok {
			t.Errorf("%s reads a file at once", name)
		}
		want, _ := r.node.Call(ctx, r.req, nil)
		if _, err := wire.DecodeResponse(want); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if got, ok := r.node.TryCall(r.req, nil); !ok || !bytes.Equal(got, want) {
			t.Errorf("%s: %q, %v at once of what is in memory, %q by Call", name, got, ok, want)
		}
	}
	none := (&wire.Request{Kind: wire.KindGet, Key: []byte("nowhere")}).AppendTo(nil)
	got, ok := node.TryCall(none, nil)
	if _, err := wire.DecodeResponse(got); !ok || !errors.Is(err, lsm.ErrNotFound) {
		t.Errorf("a key that is nowhere: %v, %v", ok, err)
	}
	if op := node.Metrics().Ops[wire.KindGet-1]; op.OK != 3 {
		t.Errorf("counted: %+v", op)
	}
}
