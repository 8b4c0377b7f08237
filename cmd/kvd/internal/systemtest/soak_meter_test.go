package systemtest

import (
	"fmt"
	"io"
	"io/fs"
	"maps"
	"math"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
)

// soakResource is a quantity that must level off. From the third to the last quarter, its median may
// grow by a share, for noise that is proportional to it, and by slack.
type soakResource struct {
	name         string
	share, slack float64
}

// A quantity that grows steadily from zero rises by 40% between those quarters, so each share is at
// most half of that. A quarter has four restarts and five backups, so a slack of 3 detects the leak
// of one goroutine or descriptor in each.
var soakResources = []soakResource{
	{"RSS MiB", 0.1, 4},       // the runtime returns free memory lazily
	{"heap goal MiB", 0.1, 2}, // twice the live heap, which includes pooled buffers
	{"goroutines", 0, 3},      // those of requests and connections in progress
	{"descriptors", 0, 3},     // most are SSTables, whose number follows the cycle of compactions
	{"disk MiB", 0.2, 3},      // the same cycle, and five recycled log segments
	{"tombstones", 0.2, 500},  // they are purged in bursts, between faults
	// Other programs on the machine change the CPU time of the same work, so it is judged relative to
	// that of this process, whose clients and proxies do constant work.
	{"CPU µs/request", 0, math.Inf(1)},
	{"CPU % of client's", 0.2, 0},
}

// judge returns the medians of the third and the last quarter, and whether the growth is allowed.
func (r soakResource) judge(samples []float64) (early, late float64, isLevel bool) {
	median := func(s []float64) float64 { return slices.Sorted(slices.Values(s))[len(s)/2] }
	n, quarter := len(samples), len(samples)/4
	early, late = median(samples[n-2*quarter:n-quarter]), median(samples[n-quarter:])
	return early, late, late <= early*(1+r.share)+r.slack
}

func TestGrowthIsToldFromWarmUp(t *testing.T) {
	for name, c := range map[string]struct {
		at      func(minute float64) float64
		isLevel bool
	}{
		"warm-up":  {func(m float64) float64 { return 10 * min(m, 30) }, true},
		"sawtooth": {func(m float64) float64 { return float64(100 + 20*(int(m)%15)) }, true},
		"spike":    {func(m float64) float64 { return 100 + 1000*max(m-57, 0) }, true},
		"leak":     {func(m float64) float64 { return 100 + 10*m }, false},
	} {
		var samples []float64
		for minute := range 60 {
			samples = append(samples, c.at(float64(minute)))
		}
		if early, late, isLevel := (soakResource{name, 0.2, 5}).judge(samples); isLevel != c.isLevel {
			t.Errorf("%s: from %v to %v, got level = %v", name, early, late, isLevel)
		}
	}
}

// soakWork maps metrics to the background work that they count. A full run must have some of each.
var soakWork = map[string]string{
	"kvd_engine_compactions_total":   "compactions",
	"kvd_values_expired_total":       "expired values removed",
	"kvd_tombstones_collected_total": "tombstones purged",
	"kvd_cache_evicted_keys_total":   "keys evicted",
	`kvd_backups_total{result="ok"}`: "backups of a node",
}

// soakMeter samples the resources of the nodes.
type soakMeter struct {
	c       *chaosCluster
	samples map[[2]string][]float64 // by node and resource
	totals  map[string]int64        // faults and background work

	// These are from the previous sample.
	metrics  map[int]map[string]float64 // by process ID, because counters restart at 0
	requests int64
	ownCPU   time.Duration
}

func newSoakMeter(c *chaosCluster) *soakMeter {
	return &soakMeter{c: c, samples: map[[2]string][]float64{}, totals: map[string]int64{},
		metrics: map[int]map[string]float64{}}
}

// sample records each resource of each node, and returns a line with them.
func (m *soakMeter) sample(requests int64) string {
	const mib = 1 << 20
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	ownCPU := time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
	for _, n := range m.c.nodes {
		now := parseMetrics(m.admin(n, "/metrics"))
		goroutines := countGoroutines(m.admin(n, "/debug/pprof/goroutine?debug=1"))
		increase := func(name string) float64 { return now[name] - m.metrics[n.PID][name] }
		cpu := increase("process_cpu_seconds_total")
		for i, value := range []float64{now["process_resident_memory_bytes"] / mib,
			now["go_memstats_next_gc_bytes"] / mib, goroutines, now["process_open_fds"],
			directoryBytes(n.Data) / mib, now["kvd_tombstones"],
			1e6 * cpu / float64(max(requests-m.requests, 1)), 100 * cpu / (ownCPU - m.ownCPU).Seconds()} {
			series := [2]string{n.ID, soakResources[i].name}
			m.samples[series] = append(m.samples[series], value)
		}
		for name, what := range soakWork {
			m.totals[what] += int64(increase(name))
		}
		m.metrics[n.PID] = now
	}
	m.requests, m.ownCPU = requests, ownCPU
	line := fmt.Sprint(requests, " requests")
	for _, r := range soakResources {
		line += ", " + r.name
		for _, n := range m.c.nodes {
			samples := m.samples[[2]string{n.ID, r.name}]
			line += fmt.Sprintf(" %.0f", samples[len(samples)-1])
		}
	}
	return line
}

// report logs the counters and the medians. Unless isJudged is set, growth does not fail the test.
func (m *soakMeter) report(isJudged bool) {
	t := m.c.t
	for _, what := range slices.Sorted(maps.Keys(m.totals)) {
		if count(t, "soak "+what, m.totals[what]); isJudged && m.totals[what] == 0 {
			t.Errorf("there were no %s", what)
		}
	}
	table := fmt.Sprintf("medians of the third and the last quarter (judged: %v)", isJudged)
	for _, r := range soakResources {
		table += fmt.Sprintf("\n%-18s", r.name)
		for _, n := range m.c.nodes {
			samples := m.samples[[2]string{n.ID, r.name}]
			if len(samples) < 4 {
				return
			}
			early, late, isLevel := r.judge(samples)
			table += fmt.Sprintf("   %s %7.1f %7.1f", n.ID, early, late)
			if isJudged && (!isLevel || late == 0) {
				t.Errorf("%s: %s is missing or does not level off: %.1f, then %.1f", n.ID, r.name, early, late)
			}
		}
	}
	t.Log(table)
}

// admin returns a page of the admin listener of a node.
func (m *soakMeter) admin(n *chaosNode, path string) string {
	var text []byte
	m.c.retry(func() error {
		response, err := (&http.Client{Timeout: time.Minute}).Get("http://" + n.Ready.Admin + path)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode != http.StatusOK {
			return fmt.Errorf("%s of %s: %s", path, n.ID, response.Status)
		}
		text, err = io.ReadAll(response.Body)
		return err
	})
	return string(text)
}

// parseMetrics returns the metrics by their name, which includes the labels.
func parseMetrics(text string) map[string]float64 {
	metrics := map[string]float64{}
	for line := range strings.Lines(text) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), " ")
		metrics[name], _ = strconv.ParseFloat(value, 64) // comments have no number
	}
	return metrics
}

// profiledStack matches the count and the innermost function of a stack in a goroutine profile.
var profiledStack = regexp.MustCompile(`(?m)^(\d+) @.*\n(?:#\s+\S+\s+([^+]+))?`)

// countGoroutines omits the idle workers of the QUIC server. Their pool is bounded, but keeps the size
// of the largest burst of requests, which can come at any time.
func countGoroutines(profile string) (sum float64) {
	for _, stack := range profiledStack.FindAllStringSubmatch(profile, -1) {
		if n, _ := strconv.Atoi(stack[1]); stack[2] != "kvd/netquic.(*workers).run" {
			sum += float64(n)
		}
	}
	return sum
}

func directoryBytes(dir string) (sum float64) {
	_ = filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil { // a compaction may have deleted the file
			sum += float64(info.Size())
		}
		return nil
	})
	return sum
}
