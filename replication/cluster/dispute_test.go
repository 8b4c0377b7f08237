package cluster

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/internal/member/peergate"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/wire"
)

func TestOnlyAFormerClusterStopsANewOne(t *testing.T) {
	for name, tc := range map[string]struct {
		change func(*Cluster, *peergate.Claim)
		stops  bool
	}{
		"a former cluster":          {func(*Cluster, *peergate.Claim) {}, true},
		"one of an earlier version": {func(_ *Cluster, p *peergate.Claim) { p.Since = 0 }, true},
		"a later cluster":           {func(_ *Cluster, p *peergate.Claim) { p.Since += 2 }, false},
		"a retired member":          {func(c *Cluster, p *peergate.Claim) { p.Cluster = c.id }, false},
		"a restored copy":           {func(_ *Cluster, p *peergate.Claim) { p.Restored = true }, false},
		"the founder has moved": {func(c *Cluster, _ *peergate.Claim) {
			c.dispute.record.Load().BootstrapAddr = "elsewhere:1"
		}, false},
	} {
		for _, caller := range []string{"n2", "stranger"} {
			c, _ := clusterOn(t, vfs.NewMem(), "data", 3)
			since := peergate.DecodeClaim(c.PeerClaim(caller)).Since - 1
			claim := peergate.Claim{Cluster: c.id + 1, Version: 2, Since: since}
			tc.change(c, &claim)
			rejection := c.AdmitPeer(caller, "host:1", "", claim.Encode())
			if err := c.admission.checkServing(); errors.Is(err, wire.ErrDraining) != tc.stops {
				t.Errorf("%s, called by %s: %v", name, caller, err)
			}
			if isForeign := caller == "n2" && claim.Cluster != c.id; isForeign != (rejection != "") {
				t.Errorf("%s, called by %s: the rejection is %q", name, caller, rejection)
			}
		}
	}
}

// One member that started version 1.2 on an empty disk stopped a healthy cluster, which then
// advised the operator to empty all other nodes.
func TestEmptyNodeOfAnEarlierVersionStopsNoCluster(t *testing.T) {
	c, _ := clusterOn(t, vfs.NewMem(), "data", 3)
	claim := peergate.Claim{Cluster: c.id + 1, Version: 1, Fresh: true}
	if got := c.AdmitPeer("n2", "host:1", "", claim.Encode()); got != peergate.RejectForeign {
		t.Errorf("the rejection is %q", got)
	}
	if err := c.admission.checkServing(); err != nil {
		t.Error(err)
	}
}

// The node reaches no voter, so it has only its own record.
func TestClaimSurvivesARestart(t *testing.T) {
	c, db := clusterOn(t, vfs.NewMem(), "data", 3)
	c.AdmitPeer("stranger", "host:1", "", peergate.Claim{Cluster: c.id + 1, Version: 2}.Encode())
	c = newMember(t, db, Options{Placement: fixture.Placement(3, 3, 0)})
	if c.admission.checkServing() == nil || !c.health().IsClaimed {
		t.Error("the node has forgotten the claim")
	}
}

// A removed node stops only once its certificate is refused.
func TestHarmlessNonMemberIsRefusedAfterItsCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := clusterOn(t, vfs.NewMem(), "data", 3)
		c.AdmitPeer("removed", "host:1", "", peergate.Claim{Cluster: c.id}.Encode())
		if c.HearsNonMember("removed") || !c.HearsNonMember("stranger") {
			t.Error("want only the stranger to be heard")
		}
		time.Sleep(2 * redialInterval)
		if !c.HearsNonMember("removed") {
			t.Error("another cluster could never call under that name")
		}
	})
}

// The commands of front ends were retried until their clients had given up, without an explanation.
func TestClaimedNodeRefusesLocalClientsAtOnce(t *testing.T) {
	c, _ := clusterOn(t, vfs.NewMem(), "data", 3)
	c.AdmitPeer("stranger", "host:1", "", peergate.Claim{Cluster: c.id + 1, Version: 2}.Encode())
	synctest.Test(t, func(t *testing.T) {
		here := func(string) (client.Caller, error) { return LocalCaller{c}, nil }
		local := client.NewClusterClient([]string{"here"}, here, nil)
		defer local.Close()
		local.IsLocal = true

		began := time.Now()
		_, err := local.Members(t.Context(), nil, false)
		if wire.Cause(err) != wire.ErrClaimed || time.Since(began) > time.Second {
			t.Errorf("after %v: %v", time.Since(began), err)
		}
	})
}
