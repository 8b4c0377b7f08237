package daemon

import (
	"context"
	"flag"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/cmd/kvd/internal/status"
	"kvd/cmd/kvd/internal/status/statustest"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/netquic"
	"kvd/replication/node"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

var update = flag.Bool("update", false, "rewrite testdata/metrics*.txt")

// standaloneMetrics are the metrics of a standalone node.
func standaloneMetrics(t *testing.T) prometheus.Gatherer {
	t.Helper()
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	identity, err := netquic.EnsureIdentity(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	server, err := netquic.Listen("127.0.0.1:0", netquic.Options{Identity: identity})
	if err != nil {
		t.Fatal(err)
	}
	node := node.New(db, node.Options{
		Free:      func() (int64, error) { return 1 << 30, nil },
		Resources: func() any { return &status.Resources{} },
		Transport: func() any { return server.Metrics() }})
	t.Cleanup(func() { server.Shutdown(context.Background()) })
	go server.Serve(t.Context(), node)
	registry := prometheus.NewRegistry()
	registry.MustRegister(monitorOf(node))
	return registry
}

// monitorOf returns the monitor of a node that is serving.
func monitorOf(node *node.Node) *monitor {
	m := new(monitor)
	m.node.Store(&servedNode{node: node, backups: scheduledBackups{}})
	return m
}

// scheduledBackups reports a schedule and a complete backup, so that every backup metric is present.
type scheduledBackups struct{ backupRunner }

func (scheduledBackups) Snapshot() status.Backup {
	return status.Backup{Every: time.Hour, Last: new(time.Time)}
}

// memberMetrics are the additional metrics of a cluster member and of a node with an object store.
func memberMetrics() prometheus.Gatherer {
	registry := prometheus.NewRegistry()
	registry.MustRegister(collectFunc(func(e emitter) {
		r := statustest.HealthyCluster().Ring
		r.Members[1].Slow = &wire.Slowness{Work: "writes", LatencySeconds: 0.4}
		e.cluster(*r, stats.Counts{})
		e.health(&stats.NodeHealth{})
		one := map[string]uint64{"x": 1}
		e.peers(netquic.PeerMetrics{Sent: one, Dropped: one, Closed: one})
		e.certificate(time.Now().Add(time.Hour))
		e.tier(lsm.TierMetrics{})
	}))
	return registry
}

func TestMetricNamesOnlyTheSlowMember(t *testing.T) {
	families, err := memberMetrics().Gather()
	for _, f := range families {
		if m := f.GetMetric(); f.GetName() == "kvd_slow_member_latency_seconds" {
			if len(m) != 1 || m[0].GetLabel()[0].GetValue() != "n2" || m[0].GetGauge().GetValue() != 0.4 {
				t.Errorf("got %v, want only n2 with 0.4", m)
			}
			return
		}
	}
	t.Errorf("the metric is missing (error: %v)", err)
}

type collectFunc func(e emitter)

func (collectFunc) Describe(chan<- *prometheus.Desc)       {}
func (f collectFunc) Collect(out chan<- prometheus.Metric) { f(emitter{out}) }

// TestMetricNames pins the names, labels and kinds of the metrics: dashboards depend on them.
func TestMetricNames(t *testing.T) {
	pinMetrics(t, standaloneMetrics(t), "testdata/metrics.txt")
	pinMetrics(t, memberMetrics(), "testdata/metrics_cluster.txt")
}

func pinMetrics(t *testing.T, g prometheus.Gatherer, golden string) {
	t.Helper()
	families, err := g.Gather()
	if err != nil {
		t.Fatal(err)
	}
	var lines []string
	for _, f := range families {
		var labels []string
		for _, m := range f.GetMetric() {
			for _, l := range m.GetLabel() {
				if !slices.Contains(labels, l.GetName()) {
					labels = append(labels, l.GetName())
				}
			}
		}
		slices.Sort(labels)
		kind := strings.ToLower(f.GetType().String())
		lines = append(lines, f.GetName()+"{"+strings.Join(labels, ",")+"} "+kind+"\n")
		if (kind == "counter") != strings.HasSuffix(f.GetName(), "_total") {
			t.Errorf("%s is a %s: counters, and only they, end in _total", f.GetName(), kind)
		}
	}
	got := strings.Join(lines, "")
	if *update {
		if err := os.WriteFile(golden, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(golden)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("the metrics are\n%s\nand %s has\n%s", got, golden, want)
	}
}
