package cluster

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/member/peergate"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/wire"
)

// clusterOn opens node n1 of a cluster of the given size in dir.
func clusterOn(t *testing.T, fs vfs.FS, dir string, nodes int) (*Cluster, *lsm.DB) {
	db := testnode.OpenDB(t, dir, lsm.Options{FS: fs})
	return newMember(t, db, Options{Placement: fixture.Placement(nodes, nodes, 0)}), db
}

// A backup of a node that is still catching up must not count as an empty disk, because an empty
// disk may replace the disk of a member.
func TestCopyOfFreshDiskIsNotFresh(t *testing.T) {
	fs := vfs.NewMem()
	original, db := clusterOn(t, fs, "original", 3)
	if err := db.Checkpoint("copy"); err != nil {
		t.Fatal(err)
	}
	restored, _ := clusterOn(t, fs, "copy", 3)
	a, b := peergate.DecodeClaim(original.PeerClaim("")), peergate.DecodeClaim(restored.PeerClaim(""))
	if !a.Fresh || a.Restored || b.Fresh || !b.Restored || !restored.Ring().Restored {
		t.Errorf("the original claims %+v, the copy %+v", a, b)
	}
}

// No connection is up before both nodes have admitted each other, so the address must suffice.
func TestMemberOfAMissedRecoveryIsAdmittedAtItsAddress(t *testing.T) {
	c, _ := clusterOn(t, vfs.NewMem(), "data", 1)
	c.core.Env.Place.Members[0].Disk = c.core.Env.Config.Disk // only then does it judge other disks
	m, claim := c.Members()[0], peergate.Claim{Cluster: c.id, Disk: 21, Generation: 1 << 40}.Encode()
	for addr, want := range map[string]string{m.Addr: "", "elsewhere:1": peergate.RejectForked} {
		if got := c.AdmitPeer(string(m.ID), addr, "", claim); got != want {
			t.Errorf("from %s: %q, want %q", addr, got, want)
		}
	}
}

// A clone of a peer, as in a restore drill, knows positions that only the clone of this node had.
func TestOnlyThePeerItselfProvesARevert(t *testing.T) {
	c, _ := clusterOn(t, vfs.NewMem(), "data", 3)
	m := c.Members()[1]
	claim := peergate.Claim{Cluster: c.id,
		Sightings: []replica.Sighting{{Disk: c.core.Env.Config.Disk, Position: 7}}}.Encode()
	got := c.AdmitPeer(string(m.ID), "elsewhere:1", "", claim)
	if err := c.admission.checkServing(); got != peergate.RejectOtherHistory || err != nil {
		t.Errorf("after a call from a clone: %q, %v", got, err)
	}
	got = c.AdmitPeer(string(m.ID), m.Addr, "", claim)
	if err := c.admission.checkServing(); got != "" || !errors.Is(err, wire.ErrDraining) {
		t.Errorf("after a call from the member: %q, %v", got, err)
	}
}

// The connection of a killed process stays open for a while, so its successor may be rejected at
// first. A node that stays rejected is a clone.
func TestCloneStopsButRestartedNodeDoesNot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := clusterOn(t, vfs.NewMem(), "data", 3)
		for began := time.Now(); len(c.Gone()) == 0; time.Sleep(time.Second) {
			c.PeerRejected("n2", peergate.RejectDuplicate)
			if lasted := time.Since(began); (len(c.Gone()) > 0) != (lasted > rivalTimeout) {
				t.Fatalf("stopped after %v: %v", lasted, len(c.Gone()) > 0)
			}
		}
	})
}
