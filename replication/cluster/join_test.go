package cluster

import (
	"errors"
	"testing"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/node"
	"kvd/replication/ring"
)

// A joining node stores its ID at the first attempt, and can be renamed as long as it has stored
// nothing else. It stores the cluster that admitted it as soon as it starts, so that it knows the
// cluster even if it stops immediately.
func TestJoinerKnowsItsCluster(t *testing.T) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	for _, name := range []ring.NodeID{"n1", "n2", "n2"} {
		if isEmpty, err := ClaimJoiner(db, name); err != nil || !isEmpty {
			t.Errorf("%s: empty %v, %v", name, isEmpty, err)
		}
		if self, known, err := StoredCluster(db); self != name || known != nil || err != nil {
			t.Errorf("%s is stored as %s of %v, %v", name, self, known, err)
		}
	}
	place, err := ring.NewPlacement(1, []ring.Member{{ID: "n1", Addr: "n1:1"}, {ID: "n2", Addr: "n2:1"}}, 1)
	if err != nil {
		t.Fatal(err)
	}
	value := topology.BootstrapValue(ring.Bootstrap(place, 7, "a=lww"))
	newMember(t, db, Options{Self: "n2", Topology: value.AppendTo(nil)})
	self, known, err := StoredCluster(db)
	if err != nil || self != "n2" || known == nil || known.Birth != 7 || known.Buckets != "a=lww" {
		t.Errorf("%s knows %+v, %v", self, known, err)
	}
	_, err = ClaimJoiner(db, "n3")
	if _, ok := errors.AsType[*ring.IdentityError](err); !ok {
		t.Errorf("the data of n2 become those of n3: %v", err)
	}
	if isEmpty, err := ClaimJoiner(db, "n2"); err != nil || isEmpty {
		t.Errorf("n2 comes again: empty %v, %v", isEmpty, err)
	}
}

// The first node of a cluster knows the cluster even if it stops immediately after the bootstrap.
func TestFirstMemberKnowsItsCluster(t *testing.T) {
	db := testnode.OpenDB(t, "data", lsm.Options{})
	newMember(t, db, Options{Placement: fixture.Placement(1, 1, 0)})
	if self, known, err := StoredCluster(db); self != "n1" || known == nil || err != nil {
		t.Errorf("%s knows %+v, %v", self, known, err)
	}
}

func TestBootstrapNeedsTheFirstEpoch(t *testing.T) {
	place, err := ring.NewPlacement(2, []ring.Member{{ID: "n1", Addr: "n1:1"}}, 1)
	if err != nil {
		t.Fatal(err)
	}
	db := testnode.OpenDB(t, "data", lsm.Options{})
	if _, err := New(db, Options{Self: "n1", Placement: place}); err == nil {
		t.Error("a placement of epoch 2 has bootstrapped a cluster")
	}
	if err := node.CheckUnowned(db); err != nil {
		t.Errorf("the refused start has claimed the database: %v", err)
	}
}
