package replica

import "testing"

// A peer that has been down for very many starts of this node knows a forgotten one.
func TestOldPositionsAreNotTakenForReverts(t *testing.T) {
	var h History
	const starts = 2 * maxJumps
	for i := uint64(1); i <= starts; i++ {
		h = h.JumpTo(100 * i)
	}
	for i := uint64(1); i <= starts; i++ {
		if !h.Has(100 * i) {
			t.Fatalf("the position of start %d is missing", i)
		}
	}
	if len(h.jumps) != maxHistoryJumps || h.Has(100*starts-1) || h.Has(100*starts+1) {
		t.Errorf("%d jumps, or the history has a position that was never stored", len(h.jumps))
	}
}

func FuzzPast(f *testing.F) {
	f.Add(make([]byte, 24), make([]byte, sightingBytes), []byte{1, 0, 5})
	f.Fuzz(func(t *testing.T, history, sightings, revert []byte) {
		if p := decodePast(history, sightings, revert); !p.History.Has(0) {
			t.Errorf("%+v lacks the position 0", p.History)
		}
	})
}
