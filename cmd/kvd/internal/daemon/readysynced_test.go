package daemon

import (
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"kvd/cmd/kvd/internal/status"
	"kvd/lsm"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

func TestIsolatedMemberIsNotSynced(t *testing.T) {
	s := new(status.Node)
	s.UptimeSeconds, s.Health = 99, new(stats.NodeHealth)
	s.Cluster = &wire.Ring{Self: "a", Members: []wire.RingMember{{ID: "a", Connected: true}, {ID: "b"}, {ID: "c"}}}
	if whyNotSynced(s) == "" {
		t.Error("a member that reaches no peer lets a rolling update continue")
	}
	s.Cluster.Members = s.Cluster.Members[:1]
	if why := whyNotSynced(s); why != "" {
		t.Errorf("the only member of a cluster is not synced: %s", why)
	}
}

func TestSyncedReadiness(t *testing.T) {
	member := func(uptime float64, isConnected bool, h stats.NodeHealth) *status.Node {
		s := new(status.Node)
		s.UptimeSeconds, s.Health = uptime, &h
		s.Cluster = &wire.Ring{Self: "a", Members: []wire.RingMember{{ID: "a"}, {ID: "b", Connected: isConnected},
			{ID: "c", Connected: true}}}
		return s
	}
	isSynced := func(g *syncGate, url string, s *status.Node) bool {
		checks := g.checks(httptest.NewRequest(http.MethodGet, url, nil), s)
		last := checks[len(checks)-1]
		return last.Name != "synced" || last.OK
	}
	var complete stats.NodeHealth
	behind := stats.NodeHealth{CatchUp: stats.CatchUp{Partitions: 9, Unverified: 1}}
	crashed := behind
	crashed.BuildingTrees = true
	for name, c := range map[string]struct {
		node *status.Node
		want bool
	}{
		"peer not connected yet": {member(1, false, complete), false},
		"peer down":              {member(11, false, complete), true},
		"missed writes":          {member(99, true, behind), false},
		"short tree rebuild":     {member(1, true, crashed), false},
		"long tree rebuild":      {member(11, true, crashed), true},
		"compared":               {member(1, true, complete), true},
		"standalone":             {new(status.Node), true},
	} {
		g := new(syncGate)
		if got := isSynced(g, "/readyz?synced", c.node); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
		if !isSynced(g, "/readyz", c.node) {
			t.Errorf("%s: /readyz without the parameter has the check", name)
		}
		if got := isSynced(g, "/readyz?synced", member(99, true, behind)); c.node.Health != nil && got != c.want {
			t.Errorf("%s: when a peer returns later, got %v", name, got)
		}
	}
}

func TestOnlyAFullDiskIsReadyOnRequest(t *testing.T) {
	for _, c := range []struct {
		url   string
		fault error
		want  bool
	}{
		{"/readyz", lsm.ErrDiskFull, false}, {"/readyz?synced&allow-full", lsm.ErrDiskFull, true},
		{"/readyz?allow-full", lsm.ErrReadOnly, false},
	} {
		s := new(status.Node)
		s.Local.Phase, s.Engine.WriteError = status.Serving, c.fault
		checks := new(syncGate).checks(httptest.NewRequest(http.MethodGet, c.url, nil), s)
		if fails := slices.ContainsFunc(checks, func(c status.Check) bool { return !c.OK }); fails == c.want {
			t.Errorf("%s with %v: %+v", c.url, c.fault, checks)
		}
	}
}

// memberWith returns the status of a member that has been running for some time.
func memberWith(peers ...wire.RingMember) *status.Node {
	s := new(status.Node)
	s.UptimeSeconds, s.Health = 99, new(stats.NodeHealth)
	s.Engine.State = "healthy"
	s.Cluster = &wire.Ring{Self: "self", Members: append(peers, wire.RingMember{ID: "self"})}
	return s
}

func isReady(g *syncGate, url string, s *status.Node) bool {
	checks := g.checks(httptest.NewRequest(http.MethodGet, url, nil), s)
	return !slices.ContainsFunc(checks, func(c status.Check) bool { return !c.OK })
}

func TestMemberWithoutMajorityIsUnreadyOnlyOnRequest(t *testing.T) {
	up, down := wire.RingMember{Connected: true, Partitions: 1}, wire.RingMember{Partitions: 1}
	silent, refusing, standby := up, up, wire.RingMember{}
	silent.Silent, refusing.Refuses = true, true
	full := memberWith(down, down)
	full.Engine.State = lsm.ErrDiskFull.Error()
	standalone := memberWith()
	standalone.Cluster, standalone.Health = nil, nil
	for name, c := range map[string]struct {
		node *status.Node
		want bool
	}{
		"standalone":    {standalone, true},
		"only member":   {memberWith(), true},
		"two of three":  {memberWith(up, down), true},
		"one of three":  {memberWith(down, down), false},
		"silent peers":  {memberWith(silent, silent), false},
		"rejected":      {memberWith(refusing, refusing), false},
		"two of four":   {memberWith(up, down, down), false},
		"three of five": {memberWith(up, up, silent, down), true},
		"full":          {full, false},
		"standbys down": {memberWith(up, down, standby, standby), true},
	} {
		g := new(syncGate)
		isReady(g, "/readyz?synced", memberWith(up, up))
		if got := isReady(g, "/readyz?synced&allow-full&majority", c.node); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
		if !isReady(g, "/readyz?synced&allow-full", c.node) {
			t.Errorf("%s: not ready without the parameter", name)
		}
	}
}

func TestIsolatedFullMemberStopsARollingUpdate(t *testing.T) {
	g := new(syncGate)
	for _, step := range []struct {
		name        string
		isConnected bool
		fault       error
		want        bool
	}{
		{"isolated since its start", false, lsm.ErrDiskFull, false},
		{"connected", true, lsm.ErrDiskFull, true},
		{"its peer stops", false, lsm.ErrDiskFull, true},
		{"it has room for the writes that it missed", true, nil, false},
	} {
		s := memberWith(wire.RingMember{ID: "peer", Connected: step.isConnected})
		s.Health.CatchUp.Unverified = 1
		if step.fault != nil {
			s.Engine.State = step.fault.Error()
		}
		if got := isReady(g, "/readyz?synced&allow-full", s); got != step.want {
			t.Errorf("%s: got %v", step.name, got)
		}
	}
}
