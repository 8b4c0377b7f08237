package repair_test

import (
	"errors"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Only the owner that is down has the value, so the others cannot replace it. Five nodes keep enough voters to record
// the new disk, whereas three do not.
func TestDeleteBesideALostDiskIsNotUndone(t *testing.T) {
	testform.Slow(t)
	for _, c := range []struct {
		nodes              int
		isCoordinatorWiped bool
	}{{3, false}, {3, true}, {5, false}, {5, true}} {
		s := sim.ChangingCluster(t, c.nodes, 3)
		owners, _ := s.Owners("k")
		wiped, down, stale := owners[0], owners[1], owners[2]
		coordinator := stale
		if c.isCoordinatorWiped {
			coordinator = wiped
		}

		stale.Crash()
		if _, err := s.Put(down, "k", "old", ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
		wiped.Crash()
		down.Crash()
		wiped.Disk = s.NewDisk()
		wiped.Start()
		stale.Start()
		s.RunFor(30 * time.Second)
		if err := s.Delete(coordinator, "k"); !errors.Is(err, wire.ErrInDoubt) {
			t.Errorf("%+v: the delete has returned %v", c, err)
		}
		sloppy := &wire.Op{Kind: wire.KindWrite, Key: []byte("other"), Value: []byte("v"), Sloppy: true}
		if _, err := s.Call(coordinator, sloppy); err != nil {
			t.Errorf("a sloppy write at %s: %v", coordinator.ID, err)
		}

		down.Start()
		s.RunFor(30 * time.Second)
		if err := s.Delete(coordinator, "k"); err != nil {
			t.Fatal(err)
		}
		if v, err := s.Get(down, "k", ring.Quorum); err != nil || len(v.Values) > 0 {
			t.Errorf("got %q, %v", v.Values, err)
		}
	}
}

func TestLostDiskOfOneOfTwoOwnersFailsNoWrite(t *testing.T) {
	s := sim.ChangingCluster(t, 2, 2)
	healthy, wiped := s.Nodes[0], s.Nodes[1]
	s.PutAll(t, healthy, 200, ring.Quorum)
	wiped.Crash()
	wiped.Disk = s.NewDisk()
	wiped.BeforeWork = func(w *replica.Work) time.Duration {
		if w.Job == replica.JobMergePage || w.Job == replica.JobIngestPages {
			return time.Minute
		}
		return 0
	}
	wiped.Start()
	s.RunFor(5 * time.Second)
	if wiped.Core.Repair.CatchUp.ReadsCount(ring.PartitionOf([]byte("k0"))) {
		t.Fatal("the new disk has caught up")
	}
	if err := s.Delete(healthy, "k0"); err != nil {
		t.Error(err)
	}
}
