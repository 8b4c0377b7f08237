package topology_test

import (
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// writeWithOneOwner writes through a fallback replica, while the first two owners are down. It
// reports whether the write has succeeded, and whether it was forwarded with the mark Sloppy.
func writeWithOneOwner(s *sim.Cluster, isSloppy bool) (succeeds, isMarked bool) {
	owners, others := s.Owners("k")
	owners[0].Crash()
	owners[1].Crash()
	s.RunFor(20 * time.Second)
	s.OnSend = func(_ *sim.Node, msg []byte) {
		if m, err := env.DecodeMessage(msg); err == nil && m.Kind == env.MsgForward {
			op, _ := wire.DecodeOp(m.Body)
			isMarked = isMarked || op.Sloppy
		}
	}
	_, err := s.Call(others[0], &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Sloppy: isSloppy})
	return err == nil, isMarked
}

func TestHeldClusterIsSloppyByDefault(t *testing.T) {
	s := stoppedCluster(t, 1, 5)
	s.Nodes[4].HoldsLevel = true
	for _, n := range s.Nodes {
		n.Start()
	}
	wantLevel(t, s, ring.BaseLevel)
	for _, isSloppy := range []bool{false, true} {
		if succeeds, isMarked := writeWithOneOwner(s, isSloppy); !succeeds || isMarked {
			t.Errorf("sloppy: %v: succeeds: %v; forwarded with the mark: %v", isSloppy, succeeds, isMarked)
		}
	}
}

func TestSloppySettingOfHeldClusterOutlastsTheRise(t *testing.T) {
	testform.Slow(t)
	for _, isSet := range []bool{false, true} {
		s := heldCluster(t, 5)
		if isSet {
			s.MakeSloppy(t)
		}
		for _, n := range s.Nodes {
			restart(n, false)
		}
		wantLevel(t, s, ring.Features)
		if succeeds, _ := writeWithOneOwner(s, false); succeeds != isSet {
			t.Errorf("with the setting: %v: the write succeeds: %v", isSet, succeeds)
		}
	}
}
