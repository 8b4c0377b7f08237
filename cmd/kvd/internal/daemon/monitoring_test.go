package daemon

import (
	"encoding/json"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"go.yaml.in/yaml/v3"

	"kvd/cmd/kvd/internal/mirror"
	"kvd/cmd/kvd/internal/status"
)

// Every dashboard query uses only metrics and labels that nodes export.
func TestDashboardUsesExportedMetrics(t *testing.T) {
	type panel struct {
		Title, Description string
		Targets            []struct{ Expr, LegendFormat string }
	}
	var d struct {
		Panels     []panel
		Templating struct{ List []struct{ Definition string } }
	}
	b, err := os.ReadFile("../../package/monitoring/grafana.json")
	if err == nil {
		err = json.Unmarshal(b, &d)
	}
	if err != nil {
		t.Fatal(err)
	}
	m, queries := exportedMetrics(t), 0
	for _, p := range d.Panels {
		for _, x := range p.Targets {
			queries++
			m.check(t, p.Title, x.Expr, x.LegendFormat)
			if p.Description == "" {
				t.Errorf("%s: nothing says what to do about it", p.Title)
			}
		}
	}
	for _, v := range d.Templating.List {
		if v.Definition != "" {
			m.check(t, "a variable", v.Definition, "")
		}
	}
	if queries < 10 {
		t.Errorf("only %d queries found", queries)
	}
}

type alertRule struct {
	Alert, Expr string
	Labels      struct{ Severity status.Severity }
	Annotations struct{ Summary, Action, Runbook string }
}

func alertRules(t *testing.T) (all []alertRule) {
	t.Helper()
	var file struct{ Groups []struct{ Rules []alertRule } }
	b, err := os.ReadFile("../../package/monitoring/alerts.yml")
	if err == nil {
		err = yaml.Unmarshal(b, &file)
	}
	if err != nil {
		t.Fatal(err)
	}
	for _, g := range file.Groups {
		all = append(all, g.Rules...)
	}
	if len(all) < 5 {
		t.Errorf("only %d alerts found", len(all))
	}
	return all
}

// Every alert uses only exported metrics and labels, suggests a fix, and links to an existing
// section.
func TestAlertRulesAreValid(t *testing.T) {
	m := exportedMetrics(t)
	for _, r := range alertRules(t) {
		about := r.Annotations
		m.check(t, r.Alert, r.Expr, about.Summary+about.Action)
		if s := r.Labels.Severity; s != status.Warning && s != status.Critical {
			t.Errorf("%s has the severity %q", r.Alert, s)
		}
		if about.Summary == "" || about.Action == "" {
			t.Errorf("%s does not say what it is and what to do", r.Alert)
		}
		if !isSection(t, about.Runbook) {
			t.Errorf("%s leads to %q, which does not exist", r.Alert, about.Runbook)
		}
	}
}

// The manual names exactly the critical alerts, and leaves the others to alerts.yml.
func TestManualListsCriticalAlerts(t *testing.T) {
	manual, err := os.ReadFile("../../../../docs/monitoring.md")
	if err != nil {
		t.Fatal(err)
	}
	var critical []string
	for _, r := range alertRules(t) {
		if r.Labels.Severity == status.Critical {
			critical = append(critical, r.Alert)
		}
	}
	listed := regexp.MustCompile(`\bKvd[A-Z]\w+`).FindAllString(string(manual), -1)
	slices.Sort(critical)
	slices.Sort(listed)
	if !slices.Equal(listed, critical) {
		t.Errorf("the manual lists %v, but the critical alerts are %v", listed, critical)
	}
}

// isSection reports whether a link leads to a heading of the manual.
func isSection(t *testing.T, link string) bool {
	page, anchor, _ := strings.Cut(link, "#")
	b, err := os.ReadFile(filepath.Join("../../../..", page))
	if err != nil {
		t.Error(err)
	}
	return slices.ContainsFunc(strings.Split(string(b), "\n"), func(line string) bool {
		title, isHeading := strings.CutPrefix(strings.TrimLeft(line, "#"), " ")
		title = regexp.MustCompile(`[^a-z0-9 -]`).ReplaceAllString(strings.ToLower(title), "")
		return isHeading && strings.HasPrefix(line, "#") && strings.ReplaceAll(title, " ", "-") == anchor
	})
}

// metricLabels maps the name of each metric to its labels, with the values of each that were seen.
type metricLabels map[string]map[string][]string

// exportedMetrics are those of a scrape: what nodes export, and what Prometheus adds.
func exportedMetrics(t *testing.T) metricLabels {
	t.Helper()
	m := metricLabels{"up": {}}
	process := newAdmin(new(monitor), slog.New(slog.NewTextHandler(io.Discard, nil))).registry
	for _, g := range []prometheus.Gatherer{standaloneMetrics(t), memberMetrics(), process, mirror.NewMetrics("dr")} {
		families, err := g.Gather()
		if err != nil {
			t.Fatal(err)
		}
		for _, f := range families {
			labels := map[string][]string{}
			for _, x := range f.Metric {
				for _, l := range x.Label {
					labels[l.GetName()] = append(labels[l.GetName()], l.GetValue())
				}
			}
			m[f.GetName()] = labels
			if f.GetType().String() == "HISTOGRAM" {
				m[f.GetName()+"_bucket"] = labels
				labels["le"] = nil
			}
		}
	}
	return m
}

var (
	metricName = regexp.MustCompile(`\b(kvd_\w+|process_\w+|go_\w+|up)\b({[^}]*})?`)
	selector   = regexp.MustCompile(`(\w+)(=~|=)["\x60]([^"\x60]*)["\x60]`) // \x60 is a backquote
	grouping   = regexp.MustCompile(`\b(?:by|without) \(([^)]*)\)`)
	inText     = regexp.MustCompile(`{{ *(?:\$labels\.)?(\w+) *}}`)
)

// check finds names in a query, and in the text that shows its result, that no node exports.
func (m metricLabels) check(t *testing.T, what, query, text string) {
	t.Helper()
	known := map[string]bool{"job": true, "instance": true} // of Prometheus
	names := metricName.FindAllStringSubmatch(query, -1)
	if len(names) == 0 {
		t.Errorf("%s: %s asks for nothing", what, query)
	}
	for _, n := range names {
		labels, ok := m[n[1]]
		if !ok {
			t.Errorf("%s: no node exports %s", what, n[1])
		}
		for label := range labels {
			known[label] = true
		}
		for _, l := range selector.FindAllStringSubmatch(n[2], -1) {
			if l[1] == "job" || l[1] == "instance" {
				continue
			}
			if !slices.Contains(labels[l[1]], l[3]) {
				t.Errorf("%s: %s is never %s=%q", what, n[1], l[1], l[3])
			}
		}
	}
	for _, g := range grouping.FindAllStringSubmatch(query, -1) {
		for _, label := range strings.Split(g[1], ", ") {
			if !known[label] {
				t.Errorf("%s: %s has no label %s", what, query, label)
			}
		}
	}
	for _, l := range inText.FindAllStringSubmatch(text, -1) {
		if !known[l[1]] && l[1] != "value" {
			t.Errorf("%s: %q names the label %s, which there is not", what, text, l[1])
		}
	}
}
