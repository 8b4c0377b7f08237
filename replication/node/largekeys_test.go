package node_test

import (
	"testing"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication/localtxn"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// A large value is reported whichever request path of a standalone node writes or reads it.
func TestEveryRequestPathReportsLargeKeys(t *testing.T) {
	c, node, _ := testnode.New(t)
	value := make([]byte, 64<<10)
	do := func(name string, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		f := node.Status().Keys
		if f == nil || len(f.Large) != 1 || f.Large[0].Text != name {
			t.Errorf("%q was not noticed: %+v", name, f)
		}
		node.Counters.Keys = stats.KeyWatch{}
	}
	do("put", c.Put(t.Context(), []byte("put"), value, lsm.Async))
	_, err := c.Get(t.Context(), []byte("put"), nil)
	do("put", err)
	for _, op := range []wire.Op{
		{Kind: wire.KindWrite, Key: []byte("{x}written"), Value: value},
		{Kind: wire.KindRead, Key: []byte("{x}written")},
		{Kind: wire.KindBatch, Key: []byte("{x}small"),
			Others: []wire.Write{{Key: []byte("{x}written"), Value: value}}},
	} {
		resp, _ := node.Call(t.Context(), op.AppendTo(nil), nil)
		_, err := wire.DecodeResponse(resp)
		do("{x}written", err)
	}
	do("atomic/turn", node.Update(t.Context(), func(txn localtxn.Txn) error {
		txn.Put([]byte(ring.Atomic+"/turn"), value, 0)
		return nil
	}))
	do("atomic/turn", node.View(func(txn localtxn.Txn) { txn.Get([]byte(ring.Atomic + "/turn")) }))
}
