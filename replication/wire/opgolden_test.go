package wire_test

import (
	"bytes"
	"encoding/hex"
	"testing"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestOpGolden(t *testing.T) {
	for want, op := range map[string]wire.Op{
		"0c0000ff016b":       {Kind: wire.KindRead, Key: []byte("k"), Level: ring.All},
		"0d00000000016b0176": {Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v")},
		"0d000601000163016b": {Kind: wire.KindWrite, Key: []byte("k"), Level: ring.One, Tombstone: true,
			HasContext: true, Context: []byte("c")},
		"1200000000016b0176": {Kind: wire.KindChange, Key: []byte("k"), Make: wire.Change{Value: []byte("v")}},
		"1200100204016b0503e807": {Kind: wire.KindChange, Key: []byte("k"), TTL: 1000,
			Make: wire.Change{Do: wire.DoAdd, If: wire.IfVersion, At: 5, By: -2}},
		"110001027b7d": {Kind: wire.KindMembers, OnlyPlan: true, Change: []byte("{}")},
	} {
		if got := hex.EncodeToString(op.AppendTo(nil)); got != want {
			t.Errorf("%+v is %s, not %s", op, got, want)
		}
	}
}

func FuzzDecodeOp(f *testing.F) {
	for _, o := range []wire.Op{
		{Kind: wire.KindRead, Key: []byte("k"), Level: ring.All},
		{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v"), HasContext: true, Context: []byte("c")},
		{Kind: wire.KindWrite, Key: []byte("k"), Tombstone: true, Strict: true},
		{Kind: wire.KindPage, Part: 3, Lower: []byte("a"), Limit: 7},
		{Kind: wire.KindExplain, Key: []byte("k")}, {Kind: wire.KindRing, Epoch: 4},
		{Kind: wire.KindMembers, Change: []byte("{}")},
		{Kind: wire.KindChange, Key: []byte("k"), Make: wire.Change{If: wire.IfValue, Have: []byte("a")}},
		{Kind: wire.KindChange, Key: []byte("k"), Make: wire.Change{Do: wire.DoDelete}, Epoch: 3},
	} {
		f.Add(o.AppendTo(nil))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		if o, err := wire.DecodeOp(b); err == nil && !bytes.Equal(o.AppendTo(nil), b) {
			t.Errorf("%x is accepted, and encoded as %x", b, o.AppendTo(nil))
		}
	})
}
