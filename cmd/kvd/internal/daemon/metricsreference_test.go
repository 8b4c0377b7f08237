package daemon

import (
	"fmt"
	"log/slog"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/cmd/kvd/internal/mirror"
)

const metricsPage = "../../../../docs/reference/metrics.md"

const metricsIntro = `# Metrics reference

This page lists every Prometheus metric that kvd defines. A node serves its metrics at ~/metrics~ on the
[admin listener](../monitoring.md#admin-listener), together with the standard ~go_*~ and ~process_*~ metrics of the
Prometheus Go client. [Monitoring](../monitoring.md#alerts) explains which metrics to alert on.

A metric whose name ends in ~_total~ is a counter, which starts at 0 when the node starts. The others are gauges, except
for the histogram ~kvd_request_duration_seconds~. Labels follow the name in braces. Each metric describes the node that
reports it, unless its description says otherwise. [Concepts](../concepts.md) defines terms such as partition and voter.

<!-- Generated from the code. To update: KVD_UPDATE_DOCS=1 go test ./cmd/kvd/... -run TestMetricsReference -->
`

// metricSections groups the metrics by name. A metric belongs to the first section that matches.
var metricSections = []struct{ title, intro, pattern string }{
	{"Node", "", `build_|values_|certificate_`},
	{"Disk, memory and connections", "", `disk_|memory_|tcp_|refusals_`},
	{"Cache buckets", "", `cache_`},
	{"Requests", "On a standalone node, the main values of the ~op~ label are ~get~, ~put~, ~delete~, ~apply~ " +
		"(a batch) and ~scan~.\nIn a cluster, they are ~read~, ~write~, ~change~ (a linearizable update), ~batch~ " +
		"and ~page~ (one page of a scan).\nThe ~result~ label is ~ok~ or ~error~.",
		`request_|requests_(total|malformed|refused)`},
	{"Authentication", "", `auth_`},
	{"Client connections", "", `quic_`},
	{"Write-ahead log and block cache", "", `engine_(wal|cache|pinned)_`},
	{"Corruption and scrubbing", "", `engine_(scrub|corruptions|damaged)_`},
	{"Memtables, SSTables and compaction", "", `engine_`},
	{"Backup and restore", "", `backups?_|restore_`},
	{"Tiering", "Only nodes that use [tiering](../tiering.md) report these metrics.", `tier_`},
	{"Cluster membership and rebalancing", clusterOnly,
		`gossip_|duplicate_|refusing_|placement_|partitions|incarnation|topology_|clock_|moving_|stuck_|pulled_`},
	{"Cluster reads and writes", clusterOnly,
		`reads_|requests_|snapshot_retries|transaction_|sloppy_|slow_|objects_|store_|live_keys|tombstones`},
	{"Hinted handoff and repair", clusterOnly, `hints_|read_repairs_|antientropy_|catchup_`},
	{"Connections between nodes", clusterOnly, `peers?_`},
	{"Mirrors", "A [mirror](../mirrors.md) reports these metrics, at the address of its ~--metrics~ flag.", `mirror_`},
}

const clusterOnly = "Only cluster members report these metrics."

// TestMetricsReference compares docs/reference/metrics.md with the metrics that nodes export. It rewrites the
// page if KVD_UPDATE_DOCS=1 is set.
func TestMetricsReference(t *testing.T) {
	rows := metricRows(t)
	page := strings.ReplaceAll(metricsIntro, "~", "`")
	for _, s := range metricSections {
		page += "\n## " + s.title + "\n\n"
		if s.intro != "" {
			page += strings.ReplaceAll(s.intro, "~", "`") + "\n\n"
		}
		page += "| Metric | Description |\n|---|---|\n"
		belongs := regexp.MustCompile("^kvd_(" + s.pattern + ")")
		for _, name := range slices.Sorted(maps.Keys(rows)) {
			if belongs.MatchString(name) {
				page += rows[name]
				delete(rows, name)
			}
		}
	}
	for name := range rows {
		t.Errorf("%s matches no entry of metricSections", name)
	}
	for _, source := range []string{"admin.go", "metrics.go", "metricsauth.go", "metricscluster.go",
		"metricsresources.go"} {
		code, err := os.ReadFile(source)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range regexp.MustCompile(`"(kvd_\w+)"`).FindAllStringSubmatch(string(code), -1) {
			if !strings.Contains(page, "| `"+m[1]+"`") && !strings.Contains(page, "| `"+m[1]+"{") {
				t.Errorf("%s defines %s, but neither standaloneMetrics nor memberMetrics exports it", source, m[1])
			}
		}
	}
	if os.Getenv("KVD_UPDATE_DOCS") == "1" {
		if err := os.WriteFile(metricsPage, []byte(page), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if stored, err := os.ReadFile(metricsPage); err != nil || string(stored) != page {
		t.Errorf("%s is out of date (read error: %v); run this test with KVD_UPDATE_DOCS=1", metricsPage, err)
	}
}

// metricRows returns a table row for each metric of kvd, by name.
func metricRows(t *testing.T) map[string]string {
	t.Helper()
	rows := map[string]string{}
	process := newAdmin(new(monitor), slog.New(slog.DiscardHandler)).registry
	for _, g := range []prometheus.Gatherer{standaloneMetrics(t), memberMetrics(), process, mirror.NewMetrics("dr")} {
		families, err := g.Gather()
		if err != nil {
			t.Fatal(err)
		}
		for _, f := range families {
			if !strings.HasPrefix(f.GetName(), "kvd_") {
				continue
			}
			name := f.GetName()
			if got := strings.ToLower(f.GetType().String()); got != statedMetricType(name) {
				t.Errorf("%s is a %s, but metricsIntro calls it a %s", name, got, statedMetricType(name))
			}

			var labels []string
			for _, l := range f.GetMetric()[0].GetLabel() {
				labels = append(labels, l.GetName())
			}
			if len(labels) > 0 {
				name += "{" + strings.Join(labels, ",") + "}"
			}
			rows[f.GetName()] = fmt.Sprintf("| `%s` | %s |\n", name, f.GetHelp())
		}
	}
	return rows
}

// statedMetricType returns the type that metricsIntro gives a metric.
func statedMetricType(name string) string {
	switch {
	case strings.HasSuffix(name, "_total"):
		return "counter"
	case name == "kvd_request_duration_seconds":
		return "histogram"
	}
	return "gauge"
}
