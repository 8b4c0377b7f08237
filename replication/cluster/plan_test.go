package cluster

import (
	"errors"
	"testing"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Any node returns the members, and the plan of a membership change.
func TestMembersAndPlans(t *testing.T) {
	l := newLocalCluster(t, 3)
	l.awaitBootstrap()
	c := l.client()
	var m wire.ClusterMembers
	for end := time.Now().Add(testnode.HangTimeout); m.Version < 3; time.Sleep(20 * time.Millisecond) {
		var err error
		if m, err = c.Members(t.Context(), nil, false); err != nil {
			t.Fatal(err)
		}
		if time.Now().After(end) {
			t.Fatalf("the cluster has not bootstrapped: %+v", m)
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
	join := &ring.Change{Do: ring.Join, Node: "n4", Addr: "127.0.0.1:9", Disk: 1, Empty: true,
		Level: ring.Features}
	planned, err := c.Members(t.Context(), join, true)
	if err != nil || planned.Plan == nil || planned.Plan.Copies != 3*ring.Partitions/4 {
		t.Errorf("a fourth node: %+v, %v", planned.Plan, err)
	}
	if again, err := c.Members(t.Context(), nil, false); err != nil || again.Version != m.Version {
		t.Errorf("a plan has changed something: %+v, %v", again, err)
	}
	_, err = c.Members(t.Context(), &ring.Change{Do: ring.Drain, Node: "n9"}, false)
	if e, ok := errors.AsType[*ring.ChangeError](err); !ok {
		t.Errorf("draining an unknown node: %v", err)
	} else {
		t.Log(e)
	}
}
