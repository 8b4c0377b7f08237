package topology_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/sim"
	"kvd/replication/register"
	"kvd/replication/ring"
)

// A node that is downgraded must be recognized as old. It cannot serve forwarded membership
// requests, and cannot follow a membership change.
func TestDowngradedNodeBlocksMembershipChange(t *testing.T) {
	m := sim.NewScriptedCluster(t, 3, env.Switches{})
	c, back := m.Nodes[1].Core, m.Nodes[0].ID
	hears := func(from *sim.Node, turn uint64) {
		c.Handle(from.ID,
			&env.Message{Kind: env.MsgGossip, ID: turn, Body: from.Core.Env.Members.Gossip(nil, false)})
	}
	for _, n := range m.Nodes {
		c.Env.Known.Voters = append(c.Env.Known.Voters, register.Voter{Node: n.ID})
		topology.Inspect(c.Topology).SetReport(n.ID, 0, 0)
		hears(n, 1)
	}
	change := ring.Change{Do: ring.Drain, Node: back}
	if err := c.Topology.Manager.MayChange(change); err != nil || c.Topology.Rebalancer.Coordinator() != back {
		t.Fatalf("%s of this version: %v, the rebalance coordinator is %s",
			back, err, c.Topology.Rebalancer.Coordinator())
	}
	hears(m.Nodes[0], 0)
	if err := c.Topology.Manager.MayChange(change); err == nil || !strings.Contains(err.Error(), string(back)) {
		t.Errorf("a change is allowed although %s runs an older version: %v", back, err)
	}
	if s := c.Topology.Rebalancer.Coordinator(); s != c.Env.Self {
		t.Errorf("membership requests are forwarded to %s", s)
	}
}

// A node that reconnects may have been downgraded. Membership changes must wait until its first
// gossip or report shows its version.
func TestReconnectedNodeMustReportItsVersion(t *testing.T) {
	m := sim.NewScriptedCluster(t, 3, env.Switches{})
	c, back := m.Nodes[1].Core, m.Nodes[0]
	reports := func(from *sim.Node) {
		c.Handle(from.ID, &env.Message{Kind: env.MsgReport, Body: topology.EncodeReport(0)})
	}
	change := ring.Change{Do: ring.Drain, Node: back.ID}
	reports(m.Nodes[2])
	for name, shows := range map[string]func(){
		"a report": func() { reports(back) },
		"gossip": func() {
			c.Handle(back.ID,
				&env.Message{Kind: env.MsgGossip, ID: 1, Body: back.Core.Env.Members.Gossip(nil, false)})
		},
	} {
		reports(back)
		for _, up := range []bool{false, true} {
			c.LinkChanged(back.ID, up)
			if err := c.Topology.Manager.MayChange(change); err == nil ||
				!strings.Contains(err.Error(), string(back.ID)) {
				t.Errorf("%s has said nothing since its connection broke (up: %t): %v", back.ID, up, err)
			}
		}
		if shows(); c.Topology.Manager.MayChange(change) != nil {
			t.Errorf("after %s of this version: %v", name, c.Topology.Manager.MayChange(change))
		}
	}
}

// The same holds for a node that was down for long, and is still marked down when it reconnects.
func TestNodeThatWasDownMustReportItsVersion(t *testing.T) {
	m := sim.NewScriptedCluster(t, 3, env.Switches{})
	c, back := m.Nodes[1].Core, m.Nodes[0].ID
	for _, n := range m.Nodes {
		topology.Inspect(c.Topology).SetReport(n.ID, 0, ring.Features)
	}
	join := ring.Change{Do: ring.Join, Node: "n4"}
	c.LinkChanged(back, false)
	for c.Env.Liveness(back) != gossip.Down {
		c.Env.Members.Tick(c.Env.Members.Next())
	}
	c.Env.Members.Heard(c.Env.Now.Since, m.Nodes[2].ID)
	if err := c.Topology.Manager.MayChange(join); err != nil {
		t.Errorf("%s is down, and was of this version: %v", back, err)
	}
	c.LinkChanged(back, true)
	if c.Topology.Manager.MayChange(join) == nil {
		t.Errorf("a change is allowed although the version of %s is unknown", back)
	}
	c.Env.Members.Heard(c.Env.Now.Since, back)
	c.Env.Link(back).NoteRelease(false)
	if err := c.Topology.Manager.MayChange(join); err != nil {
		t.Errorf("%s has shown that it is of this version: %v", back, err)
	}
}

func TestNodeJoins(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	for i := range 300 {
		if _, err := s.Put(s.Nodes[i%3], fmt.Sprintf("k%d", i), "v", ring.Quorum, true); err != nil {
			t.Fatal(err)
		}
	}
	n := s.AddSpare("n4")
	if err := s.Join(n, s.Nodes[1]); err != nil {
		t.Fatal(err)
	}
	took, err := s.Settle(time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("%v until %s owns %d partitions", took, n.ID, len(n.Core.Env.Place.Owned(n.ID)))
	for i := range 300 {
		a, err := s.Get(s.Nodes[i%4], fmt.Sprintf("k%d", i), ring.Quorum)
		if err != nil || len(a.Values) != 1 {
			t.Fatalf("k%d: %q, %v", i, a.Values, err)
		}
	}
}
