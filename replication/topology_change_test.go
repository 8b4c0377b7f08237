package replication

import (
	"errors"
	"strings"
	"testing"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/topology"
	"kvd/replication/register"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Clients see the members, and what a change would do, from any node.
func TestMembersAndPlans(t *testing.T) {
	l := newLocalCluster(t, 3)
	c := l.client()
	var m wire.ClusterMembers
	for end := time.Now().Add(patience); m.Turn < 3; time.Sleep(20 * time.Millisecond) {
		var err error
		if m, err = c.Members(t.Context(), nil, false); err != nil {
			t.Fatal(err)
		}
		if time.Now().After(end) {
			t.Fatalf("the cluster is not founded: %+v", m)
		}
	}
	voters, parts := 0, 0
	for _, x := range m.Members {
		parts += x.Partitions
		if x.Voter {
			voters++
		}
	}
	if m.Epoch != 1 || len(m.Members) != 3 || voters != 3 || parts != 3*ring.Partitions || m.Waits != "" {
		t.Errorf("%+v", m)
	}
	join := &ring.Change{Do: ring.Join, Node: "n4", Addr: "127.0.0.1:9", Disk: 1, Empty: true, Level: 1}
	planned, err := c.Members(t.Context(), join, true)
	if err != nil || planned.Plan == nil || planned.Plan.Copies != 3*ring.Partitions/4 {
		t.Errorf("a fourth node: %+v, %v", planned.Plan, err)
	}
	if again, err := c.Members(t.Context(), nil, false); err != nil || again.Turn != m.Turn {
		t.Errorf("a plan has changed something: %+v, %v", again, err)
	}
	_, err = c.Members(t.Context(), &ring.Change{Do: ring.Drain, Node: "n9"}, false)
	if e, ok := errors.AsType[*ring.ChangeError](err); !ok {
		t.Errorf("a node that is none: %v", err)
	} else {
		t.Log(e)
	}
}

// A node that went back to an older version after it had once run this one was forgotten: requests
// for the members were passed on to it, which it does not know, and a change would have left it
// behind.
func TestNodeThatWentBackIsInTheWay(t *testing.T) {
	m := newMovingCluster(3, switches{})
	c, back := m.nodes[1].core, m.nodes[0].id
	hears := func(from *simNode, turn uint64) {
		c.router.messages[env.MsgGossip](from.id,
			&env.Message{Kind: env.MsgGossip, ID: turn, Body: from.core.env.Members.Gossip(nil, false)})
	}
	for _, n := range m.nodes {
		c.env.Known.Voters = append(c.env.Known.Voters, register.Voter{Node: n.id})
		topology.Inspect(&c.topology).SetReport(n.id, 0, 0)
		hears(n, 1)
	}
	change := ring.Change{Do: ring.Drain, Node: back}
	if err := c.topology.Manager.MayChange(change); err != nil || c.topology.Rebalancer.Coordinator() != back {
		t.Fatalf("%s of this version: %v, the steward is %s", back, err, c.topology.Rebalancer.Coordinator())
	}
	hears(m.nodes[0], 0)
	if err := c.topology.Manager.MayChange(change); err == nil || !strings.Contains(err.Error(), string(back)) {
		t.Errorf("%s of an older version may be left behind: %v", back, err)
	}
	if s := c.topology.Rebalancer.Coordinator(); s != c.env.Self {
		t.Errorf("%s is asked about the members", s)
	}
}

// Until its first gossip came, up to a second, a node that had gone back to an older version was
// taken for what it ran before, and a change would have left it behind.
func TestNodeThatIsBackHasToShowItsVersion(t *testing.T) {
	m := newMovingCluster(3, switches{})
	c, back := m.nodes[1].core, m.nodes[0]
	reports := func(from *simNode) {
		c.router.messages[env.MsgReport](from.id, &env.Message{Kind: env.MsgReport, Body: topology.EncodeReport(0)})
	}
	change := ring.Change{Do: ring.Drain, Node: back.id}
	reports(m.nodes[2])
	for name, shows := range map[string]func(){
		"a report": func() { reports(back) },
		"gossip": func() {
			c.router.messages[env.MsgGossip](back.id,
				&env.Message{Kind: env.MsgGossip, ID: 1, Body: back.core.env.Members.Gossip(nil, false)})
		},
	} {
		reports(back)
		for _, up := range []bool{false, true} {
			c.linkChanged(back.id, up)
			if err := c.topology.Manager.MayChange(change); err == nil ||
				!strings.Contains(err.Error(), string(back.id)) {
				t.Errorf("%s has said nothing since its connection broke (up: %t): %v", back.id, up, err)
			}
		}
		if shows(); c.topology.Manager.MayChange(change) != nil {
			t.Errorf("after %s of this version: %v", name, c.topology.Manager.MayChange(change))
		}
	}
}

// One that was away for long is still taken for down when its connection comes up.
func TestNodeThatWasDownHasToShowItsVersion(t *testing.T) {
	m := newMovingCluster(3, switches{})
	c, back := m.nodes[1].core, m.nodes[0].id
	for _, n := range m.nodes {
		topology.Inspect(&c.topology).SetReport(n.id, 0, ring.Features)
	}
	join := ring.Change{Do: ring.Join, Node: "n4"}
	c.linkChanged(back, false)
	for c.env.Liveness(back) != Down {
		c.env.Members.Tick(c.env.Members.Next())
	}
	c.env.Members.Heard(c.env.Now.Since, m.nodes[2].id)
	if err := c.topology.Manager.MayChange(join); err != nil {
		t.Errorf("%s is down, and was of this version: %v", back, err)
	}
	c.linkChanged(back, true)
	if c.topology.Manager.MayChange(join) == nil {
		t.Errorf("%s is back, of whatever version, and may be left behind", back)
	}
	c.env.Members.Heard(c.env.Now.Since, back)
	raise := ring.Change{Do: ring.Raise, Level: ring.Expiry}
	if c.topology.Manager.MayChange(raise) == nil {
		t.Errorf("%s is back, of whatever version, and may be sent values that expire", back)
	}
	c.env.Link(back).NoteRelease(false)
	if err := errors.Join(c.topology.Manager.MayChange(join), c.topology.Manager.MayChange(raise)); err != nil {
		t.Errorf("%s has shown that it is of this version: %v", back, err)
	}
}
