package status_test

import (
	"fmt"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/status"
	"kvd/cmd/kvd/internal/status/statustest"
	"kvd/replication/wire"
)

func slowWrites(latency, duration, age float64) *wire.Slowness {
	return &wire.Slowness{Work: "writes", LatencySeconds: latency, OthersSeconds: 0.003,
		ForSeconds: duration, AgoSeconds: age}
}

func TestSlowNodeIsReportedOnce(t *testing.T) {
	for name, c := range map[string]struct {
		byN1, byN3 *wire.Slowness
		health     status.Severity
		says       string
	}{
		"at the thresholds": {slowWrites(1, 60, 20), slowWrites(1, 60, 20), status.Warning,
			"on n2, writes are slow (p95 of 1s, against 3ms on other nodes, observed by n1 for 60s until 20s ago)"},
		"severe for one member": {slowWrites(4, 5, 0), slowWrites(4, 90, 2), status.Warning, "by n3"},
		"short episode":         {slowWrites(5, 59, 0), nil, status.Healthy, "on n2, writes are slow"},
		"somewhat slower disk":  {slowWrites(0.999, 86400, 0), nil, status.Healthy, "999ms"},
		"recovered":             {slowWrites(5, 600, 90), slowWrites(5, 600, 21), status.Healthy, "21s ago"},
	} {
		v := statustest.ReportingCluster()
		v.Nodes["n1"].Cluster.Members[1].Slow, v.Nodes["n3"].Cluster.Members[1].Slow = c.byN1, c.byN3
		h := v.Report()
		if h.Health != c.health || !h.Verified || len(h.Issues)+len(h.Notices) != 1 ||
			!strings.Contains(fmt.Sprint(h.Issues, h.Notices), c.says) {
			t.Errorf("%s: %+v", name, h)
		}
	}
}

func TestDeadNodeIsNotReportedAsSlow(t *testing.T) {
	v := statustest.ReportingCluster()
	v.Nodes["n1"].Cluster.Members[1].Slow = slowWrites(5, 600, 10)
	statustest.Kill(v, "n2")
	if h := v.Report(); strings.Contains(fmt.Sprint(h.Issues, h.Notices), "slow") {
		t.Errorf("%+v", h)
	}
}
