package page

import (
	"cmp"
	"fmt"
	"math"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/status"
	"kvd/lsm"
	"kvd/replication/stats"
)

// view is a status.Node formatted for display, so that the template needs no logic.
type view struct {
	Title, Name, Address, Version string

	Waits     string // why the node is not serving; if set, the page shows only its header
	Issues    []status.Issue
	Notices   []status.Notice
	Moves     string    // the partitions that are moving between members
	Keys      []keyNote // the hottest and the largest keys
	At        string    // the time of this view
	Up        string    // the uptime
	Ring      *ringView
	Traffic   trafficView
	KeyCount  keyCountView
	Engine    engineView
	Resources []resourceView
	Backup    string
	BackupErr string
	Tier      string   // the data in the object store
	Key       *keyView // nil if the viewer may not look up keys
}

func makeView(s *status.Node, h *History, now time.Time) *view {
	v := &view{Address: s.Local.Address, Version: s.Version, At: now.UTC().Format("15:04:05 UTC"),
		Up: span(s.Uptime())}
	if s.Cluster != nil {
		v.Name = string(s.Cluster.Self)
		v.Ring = makeRing(s.Cluster, s.Local.Members)
	}

	v.Title = cmp.Or(v.Name, v.Address, "kvd")
	switch {
	case s.Local.Phase == status.Opening:
		v.Waits = "The node is opening its database and does not serve requests yet."
		return v
	case s.Draining:
		v.Waits = "The node is shutting down and waits for requests in flight to finish."
		return v
	}

	report := s.Report(now)
	v.Issues = report.Issues
	v.Notices = report.Notices
	if m := s.Local.Members; m != nil {
		v.Moves = status.DescribeMoves(m, status.MoveRate{})
	}

	v.Traffic = makeTraffic(h, now)
	v.KeyCount = makeKeyCount(s)
	v.Engine = makeEngine(&s.Engine, s.Local.MemtableLimit)
	v.Resources = makeResources(s)
	v.Backup, v.BackupErr = describeBackup(s.Backup, now)
	if t := s.Engine.Tier; t.Tables > 0 || t.Requests > 0 {
		v.Tier = size(float64(t.Bytes)) + " in " + counted(uint64(t.Tables), "remote SSTable")
	}
	return v
}

// redact removes the text that can quote errors, paths and URLs.
func (v *view) redact() {
	if n := len(v.Issues); n > 0 {
		v.Issues = []status.Issue{{What: "the node reports " + display.Plural(n, "health issue"),
			Do: "run kvd health, or log in as an administrator"}}
	}
	v.Notices = nil // they also describe weaknesses in the security settings
	v.Backup = "shown only to administrators"
	v.BackupErr = ""
}

// keyNote describes why a key is notable. Name is the abbreviated key. Typed is the whole key as a
// user would type it into the page's lookup form, and is used for the link to that lookup.
type keyNote struct{ Name, Typed, Why string }

// noteKeys describes the hottest and the largest keys, except those that the viewer may not read.
func noteKeys(f *stats.KeyFigures, mayRead func(key []byte) bool) (all []keyNote) {
	const maxKeys = 3
	if f == nil {
		return nil
	}

	add := func(key []byte, why string) {
		if mayRead(key) {
			all = append(all, keyNote{display.Abbreviate(key), display.Printable(key), why})
		}
	}

	for _, k := range f.Hot[:min(len(f.Hot), maxKeys)] {
		add(k.Key(), fmt.Sprintf("hot key: %.0f%% of requests", 100*k.Share))
	}
	for _, k := range f.Large[:min(len(f.Large), maxKeys)] {
		add(k.Key(), "large value: "+display.Bytes(int64(k.Bytes)))
	}
	return all
}

// keyCountView is the estimated number of keys, with a note on what the estimate counts.
type keyCountView struct{ Count, Scope, Note string }

func makeKeyCount(s *status.Node) keyCountView {
	n, ok := s.EstimateKeys()
	if !ok {
		return keyCountView{"–", "keys", "No estimate is available until this node has its data."}
	}
	number, noun, _ := strings.Cut(counted(n, "key"), " ")
	if s.Cluster == nil {
		return keyCountView{number, noun + " (estimate)",
			"Keys that were overwritten or have a TTL can be counted more than once."}
	}
	return keyCountView{number, noun + " in the cluster (estimate)",
		"Counts each key once. Includes deleted keys that are not purged yet."}
}

type trafficView struct {
	Rate, FailureRate, P50, P99 string // of the last Tick
	Tick, Window                string
	Total, Failed               string // of the whole Window
	Requests, Times             *chart
}

func makeTraffic(h *History, now time.Time) trafficView {
	points, failed := h.hour(now)
	total := uint64(0)
	for _, p := range points {
		total += p.requests
	}

	t := trafficView{Rate: "–", FailureRate: "–", P50: "–", P99: "–",
		Tick: period(Tick), Window: period(window(points)),
		Total: counted(total, "request"), Failed: count(float64(failed)),
		Requests: rateChart(points), Times: timeChart(points)}
	if len(points) == 0 {
		return t
	}

	last := points[len(points)-1]
	t.Rate = count(last.rate)
	t.FailureRate = count(last.failures)
	if last.p99 > 0 {
		t.P50 = span(last.p50)
		t.P99 = span(last.p99)
	}
	return t
}

type engineView struct {
	Levels []levelView
	Debt   string // the bytes that compaction has yet to process
	Waited string // the time for which writes were stalled or slowed down
	Cache  string // the hit rate of the block cache
}

type levelView struct {
	Name, Size string
	Width      float64 // percentage of the largest level; for the memtable, of its limit
}

func makeEngine(m *lsm.Metrics, memtableLimit int64) engineView {
	var v engineView
	used := float64(m.MemtableBytes)
	limit := float64(max(memtableLimit, m.MemtableBytes))
	v.Levels = []levelView{{"Memtable", size(used) + " of " + size(limit), barWidth(used, limit)}}

	largest := m.ValueFiles.Bytes
	for _, l := range m.Levels {
		largest = max(largest, l.Bytes)
	}

	add := func(name string, bytes uint64) {
		v.Levels = append(v.Levels, levelView{name, size(float64(bytes)),
			barWidth(float64(bytes), float64(largest))})
	}
	for i, l := range m.Levels {
		if l.Tables > 0 {
			add(fmt.Sprintf("Level %d", i), l.Bytes)
		}
	}

	if m.ValueFiles.Tables > 0 {
		add("Value files", m.ValueFiles.Bytes)
	}

	v.Debt = "none"
	if m.CompactionDebtBytes > 0 {
		v.Debt = size(float64(m.CompactionDebtBytes))
	}

	v.Waited = "none"
	if wait := m.StallTime + m.PaceTime; wait > 0 {
		v.Waited = span(wait) + " in total"
	}
	if lookups := m.Cache.Hits + m.Cache.Misses; lookups > 0 {
		v.Cache = share(float64(m.Cache.Hits), float64(lookups))
	}
	return v
}

type resourceView struct {
	Name, Text string
	Width      float64 // percentage of the limit
}

func makeResources(s *status.Node) (all []resourceView) {
	for _, u := range s.Usages(func(bytes int64) string { return size(float64(bytes)) }) {
		name := strings.ToUpper(u.Name[:1]) + u.Name[1:]
		all = append(all, resourceView{name, u.Text, barWidth(u.Share, 1)})
	}
	return all
}

// barWidth returns part as a percentage of whole, with a minimum that keeps a non-empty bar
// visible.
func barWidth(part, whole float64) float64 {
	if part <= 0 || whole <= 0 {
		return 0
	}
	return max(math.Round(1000*part/whole)/10, 0.8)
}

func describeBackup(b *status.Backup, now time.Time) (text, failure string) {
	if b.IsUnused() {
		return "none taken by this node", ""
	}
	text = "no complete backup yet"
	if b.Last != nil {
		text = span(now.Sub(*b.Last)) + " ago, to " + b.URL
	}
	if b.Running && b.Total > 0 {
		text += fmt.Sprintf("; backup in progress: %s", share(float64(b.Done), float64(b.Total)))
	}
	return text, b.Error
}
