package limits

import (
	"context"
	"flag"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
)

var soakTime = flag.Duration("soak", 0, "run TestSoak for this `duration`")

// TestSoak runs a steady load on three limited nodes. A fourth joins after 15% of the time, and the
// third is removed after 40%. The resources must be level in the last 40%.
func TestSoak(t *testing.T) {
	if *soakTime == 0 {
		t.Skip("pass -soak=30m to run it")
	}
	c := startCluster(t, 3, smallNode())
	joining, leaving := c.newNode("n4", smallNode()), c.nodes[2]
	remaining := []*node{c.nodes[0], c.nodes[1], joining}
	began := time.Now()
	share := func(percent time.Duration) time.Duration { return *soakTime * percent / 100 }

	ctx, stop := context.WithCancel(t.Context())
	var background sync.WaitGroup
	defer background.Wait()
	defer stop()
	var writers []*writer
	for i, d := range dialects {
		w := newWriter(c, d, c.nodes[i%2])
		writers = append(writers, w)
		background.Go(func() { w.run(ctx) })
	}
	curves := map[*node]*curve{}
	observe := func(n *node) {
		samples := new(curve)
		curves[n] = samples
		background.Go(func() { samples.record(ctx, n, began, min(share(1), 2*time.Second)) })
	}
	for _, n := range c.nodes {
		observe(n)
	}

	time.Sleep(share(15))
	must(t, c.join(joining))
	observe(joining)
	must(t, c.awaitMembers(4, 10*time.Minute))
	t.Logf("%v: n4 has joined", time.Since(began).Round(time.Second))
	time.Sleep(time.Until(began.Add(share(40))))
	must(t, checkAlive(t, leaving))
	must(t, c.Run(c.nodes[0].Addr, "node", "decommission", leaving.ID, "--yes", "--timeout", "4m"))
	t.Logf("%v: n3 has left", time.Since(began).Round(time.Second))
	end := max(*soakTime, time.Since(began)+share(45))
	time.Sleep(time.Until(began.Add(end)))
	stop()
	background.Wait()

	for _, n := range append(slices.Clone(c.nodes), joining) {
		t.Logf("%s, the median of each period:\n%s", n.ID, curves[n].table(end))
	}
	must(t, checkAlive(t, remaining...))
	for _, n := range remaining {
		curves[n].checkLevel(t, n, end-share(40), end)
	}
	for _, w := range writers {
		w.finish()
	}
}

type sample struct {
	usage
	at         time.Duration
	goroutines int64
}

// resources are the columns of a curve. slack is the growth that the cycles of flushes, compactions
// and garbage collection can explain. The page cache rightly fills the cgroup, so that has none.
var resources = []struct {
	name        string
	unit, slack int64
	of          func(sample) int64
}{
	{"RSS MiB", mib, 12, func(s sample) int64 { return s.rssBytes }},
	{"cgroup MiB", mib, 0, func(s sample) int64 { return s.cgroupBytes }},
	{"descriptors", 1, 8, func(s sample) int64 { return s.descriptors }},
	{"goroutines", 1, 10, func(s sample) int64 { return s.goroutines }},
	{"disk MiB", mib, 24, func(s sample) int64 { return s.diskBytes }},
}

// curve is the samples of one node, in the order of time.
type curve []sample

func (c *curve) record(ctx context.Context, n *node, began time.Time, interval time.Duration) {
	for cli.Sleep(ctx, interval) && !n.HasExited() {
		if metrics, err := fetch(n.Ready.Admin, "/metrics"); err == nil {
			*c = append(*c, sample{usage: n.usage(), at: time.Since(began),
				goroutines: numberAfter(metrics, "go_goroutines ")})
		}
	}
}

// median returns the median of the samples in a period, or 0 if there are none.
func (c curve) median(of func(sample) int64, from, to time.Duration) int64 {
	var values []int64
	for _, s := range c {
		if s.at >= from && s.at < to {
			values = append(values, of(s))
		}
	}
	if len(values) == 0 {
		return 0
	}
	slices.Sort(values)
	return values[len(values)/2]
}

func (c curve) table(end time.Duration) string {
	const periods = 10
	var table strings.Builder
	fmt.Fprintf(&table, "%-12s", "until")
	for i := range time.Duration(periods) {
		fmt.Fprintf(&table, "%8v", (end * (i + 1) / periods).Round(time.Second))
	}
	fmt.Fprintf(&table, "%8s", "peak")
	for _, r := range resources {
		fmt.Fprintf(&table, "\n%-12s", r.name)
		for i := range time.Duration(periods) {
			fmt.Fprintf(&table, "%8d", c.median(r.of, end*i/periods, end*(i+1)/periods)/r.unit)
		}
		var peak int64
		for _, s := range c {
			peak = max(peak, r.of(s))
		}
		fmt.Fprintf(&table, "%8d", peak/r.unit)
	}
	return table.String()
}

// checkLevel compares the two halves of a period. A resource may grow by 5% and its slack.
func (c curve) checkLevel(t *testing.T, n *node, from, to time.Duration) {
	middle := (from + to) / 2
	for _, r := range resources {
		before, after := c.median(r.of, from, middle), c.median(r.of, middle, to)
		switch {
		case r.slack == 0:
		case before == 0 || after == 0:
			t.Errorf("%s: there are no samples of %s", n.ID, r.name)
		case after > before+before/20+r.slack*r.unit:
			t.Errorf("%s: %s does not level off: %d, then %d", n.ID, r.name, before/r.unit, after/r.unit)
		}
	}
}
