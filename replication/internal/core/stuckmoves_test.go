package core

import (
	"fmt"
	"testing"

	"kvd/replication/ring"
)

func TestStuckMoveNamesItsCause(t *testing.T) {
	moving := ring.Ownership{Since: 5, From: []ring.NodeID{"a", "b", "c"}, To: []ring.NodeID{"d", "b", "c"}}
	moved := ring.Ownership{Since: 5, From: moving.To, Left: []ring.NodeID{"a"}}
	in := func(phase ring.Phase) ring.Ownership {
		o := moving
		o.Phase = phase
		return o
	}
	for name, x := range map[string]struct {
		move               ring.Ownership
		down, lags, faulty ring.NodeID
		isRecent           bool
		want               string
	}{
		"an orderly move":             {move: in(ring.Copying)},
		"a planned move waits":        {move: in(ring.Planned), down: "b", want: "b down"},
		"the source is down":          {move: in(ring.Copying), down: "a", want: "a down"},
		"the target is down":          {move: in(ring.Copying), down: "d", want: "d down"},
		"another replica can be used": {move: in(ring.Copying), down: "b"},
		"the source lags":             {move: in(ring.Copying), lags: "a", want: "a topology"},
		"it has had no time yet":      {move: in(ring.Copying), lags: "a", isRecent: true},
		"a store fails":               {move: in(ring.Copying), faulty: "d", want: "d store"},
		"the switch is not stored":    {move: in(ring.Switching), lags: "a", want: "a topology"},
		"the previous owner is down":  {move: moved, down: "a", want: "a down"},
		"it cannot delete":            {move: moved, faulty: "a", want: "a store"},
	} {
		f := stuckFinder{oldEpoch: 5, isLost: func(ring.NodeID) bool { return false }, View: ring.View{
			Down:    func(id ring.NodeID) bool { return id == x.down },
			Covered: func(ring.Partition, ring.NodeID, ring.NodeID) bool { return false },
			Dropped: func(ring.Partition, ring.NodeID) bool { return false },
			Faulty:  func(ring.Partition, ring.NodeID) ring.NodeID { return x.faulty },
			Stored: func(id ring.NodeID) uint64 {
				if id == x.lags {
					return 4
				}
				return 5
			}}}
		if x.isRecent {
			f.oldEpoch = 4
		}
		got := ""
		for _, s := range f.blockers(0, &x.move) {
			got += fmt.Sprint(s.Node, " ", s.Cause)
		}
		if got != x.want {
			t.Errorf("%s: %q, want %q", name, got, x.want)
		}
	}
}
