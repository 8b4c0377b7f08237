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
