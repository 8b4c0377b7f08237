package cluster

import (
	"errors"
	"reflect"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestAdmit(t *testing.T) {
	own := peerClaim{cluster: 1, disk: 10, generation: 5, version: 7}
	member := ring.Member{ID: "n2", Addr: "recorded", Disk: 20}
	claim := func(disk, generation, version uint64) *peerClaim {
		return &peerClaim{cluster: 1, disk: disk, generation: generation, version: version}
	}
	restored := func(p *peerClaim) *peerClaim { p.restored = true; return p }
	fresh := func(p *peerClaim) *peerClaim { p.fresh = true; return p }
	for name, x := range map[string]struct {
		from caller
		want string
	}{
		"the member":                     {caller{claim: claim(20, 5, 3)}, ""},
		"an older version":               {caller{}, ""},
		"an empty disk":                  {caller{claim: fresh(claim(21, 0, 1))}, ""},
		"a disk of a later topology":     {caller{claim: claim(21, 5, 8)}, ""},
		"late to follow a recovery":      {caller{claim: restored(claim(20, 0, 6))}, ""},
		"a restored copy":                {caller{claim: restored(claim(21, 5, 7))}, rejectReplaced},
		"a copy that is more up to date": {caller{claim: restored(claim(21, 5, 8))}, rejectReplaced},
		"a replaced disk":                {caller{claim: claim(21, 5, 6)}, rejectReplaced},
		"a disk from before a recovery":  {caller{claim: claim(21, 0, 9)}, rejectReplaced},
		"a recovered copy":               {caller{claim: claim(21, 6, 8)}, rejectForked},
		"a new node of a recovered copy": {caller{claim: fresh(claim(21, 6, 8))}, rejectForked},
		"a new disk, recovered since":    {caller{claim: claim(21, 6, 8), isReached: true}, ""},
		"a clone":                        {caller{claim: claim(20, 5, 7), hasRival: true}, rejectDuplicate},
		"a clone of an older version":    {caller{hasRival: true}, rejectDuplicate},
		"an empty duplicate":             {caller{claim: fresh(claim(21, 0, 1)), hasRival: true}, rejectDuplicate},
		"the original after its clone":   {caller{claim: claim(20, 5, 7), hasRival: true, addr: "recorded"}, ""},
	} {
		if got := admit(own, true, member, x.from); got != x.want {
			t.Errorf("%s: %q, want %q", name, got, x.want)
		}
	}
	if got := admit(own, false, member, caller{claim: restored(claim(21, 5, 7))}); got != "" {
		t.Errorf("one copy rejects another: %q", got)
	}
}

func FuzzPeerClaim(f *testing.F) {
	f.Add(peerClaim{cluster: 1, disk: 2, generation: 3, version: 4, restored: true}.encode())
	f.Add(peerClaim{sightings: []replica.Sighting{{Disk: 1, Position: 2}}}.encode())
	f.Add(peerClaim{restored: true, backup: env.Backup{Moment: 5, Parts: 3}}.encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if p := decodeClaim(b); p != nil && !reflect.DeepEqual(decodeClaim(p.encode()), p) {
			t.Errorf("%+v changes when it is encoded", p)
		}
	})
}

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
	a, b := decodeClaim(original.PeerClaim("")), decodeClaim(restored.PeerClaim(""))
	if !a.fresh || a.restored || b.fresh || !b.restored || !restored.Ring().Restored {
		t.Errorf("the original claims %+v, the copy %+v", a, b)
	}
}

// No connection is up before both nodes have admitted each other, so the address must suffice.
func TestMemberOfAMissedRecoveryIsAdmittedAtItsAddress(t *testing.T) {
	c, _ := clusterOn(t, vfs.NewMem(), "data", 1)
	c.core.Env.Place.Members[0].Disk = c.core.Env.Config.Disk // only then does it judge other disks
	m, claim := c.Members()[0], peerClaim{cluster: c.id, disk: 21, generation: 1 << 40}.encode()
	for addr, want := range map[string]string{m.Addr: "", "elsewhere:1": rejectForked} {
		if got := c.AdmitPeer(string(m.ID), addr, "", claim); got != want {
			t.Errorf("from %s: %q, want %q", addr, got, want)
		}
	}
}

// A clone of a peer, as in a restore drill, knows positions that only the clone of this node had.
func TestOnlyThePeerItselfProvesARevert(t *testing.T) {
	c, _ := clusterOn(t, vfs.NewMem(), "data", 3)
	m := c.Members()[1]
	claim := peerClaim{cluster: c.id,
		sightings: []replica.Sighting{{Disk: c.core.Env.Config.Disk, Position: 7}}}.encode()
	got := c.AdmitPeer(string(m.ID), "elsewhere:1", "", claim)
	if err := c.admission.checkServing(); got != rejectOtherHistory || err != nil {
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
			c.PeerRejected("n2", rejectDuplicate)
			if lasted := time.Since(began); (len(c.Gone()) > 0) != (lasted > rivalTimeout) {
				t.Fatalf("stopped after %v: %v", lasted, len(c.Gone()) > 0)
			}
		}
	})
}
