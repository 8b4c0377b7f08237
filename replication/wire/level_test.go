package wire

import (
	"errors"
	"testing"

	"kvd/replication/ring"
)

func TestLevelByteCarriesSloppy(t *testing.T) {
	for _, kind := range []Kind{KindRead, KindWrite, KindBatch, KindPage} {
		for level := range 256 {
			for _, isSloppy := range []bool{false, true} {
				op := Op{Kind: kind, Key: []byte("k"), Level: ring.Level(level), Sloppy: isSloppy}
				got, err := DecodeOp(op.Encode())
				_, wantErr := op.Level.Need(ring.MaxReplicas)
				_, gotErr := got.Level.Need(ring.MaxReplicas)
				isEquivalent := got.Level == op.Level || (wantErr != nil && gotErr != nil)
				if err != nil || got.Sloppy != isSloppy || !isEquivalent {
					t.Fatalf("%+v is decoded as %+v, %v", op, got, err)
				}
			}
		}
	}

	both := Op{Kind: KindRead, Key: []byte("k"), Strict: true, Sloppy: true}
	if !errors.Is(both.Check(), ErrBadRequest) || !errors.Is(both.CheckStandalone(), ErrBadRequest) {
		t.Error("a request can be strict and sloppy")
	}
}

func TestSloppyMarkIsSentOnlyToCurrentNodes(t *testing.T) {
	members := []RingMember{{Addr: "current", Level: ring.Features}, {Addr: "old", Level: ring.BaseLevel},
		{Addr: "down"}}
	for _, m := range members {
		risen := Ring{Level: ring.Features, Members: members}
		upgrading := Ring{Level: ring.BaseLevel, Members: members} // each node may return to 1.2
		isNew := Ring{Level: ring.BaseLevel, Members: members, IsNew: true}
		if !risen.TakesSloppy(m.Addr) || upgrading.TakesSloppy(m.Addr) ||
			isNew.TakesSloppy(m.Addr) != (m.Addr == "current") {
			t.Errorf("wrong result for the node %q", m.Addr)
		}
	}
}
