package page

import (
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/status"
	"kvd/lsm"
)

// render returns the text of the page for a state and a history.
func render(t *testing.T, s status.Node, h *History, now time.Time) string {
	t.Helper()
	var out strings.Builder
	if err := templates.ExecuteTemplate(&out, "page.html", makeView(&s, h, now)); err != nil {
		t.Fatal(err)
	}
	return words(out.String())
}

// steadyHistory records a node that serves 770 requests per Tick, of which 6 fail.
func steadyHistory(uptime time.Duration) (*History, time.Time) {
	h, now, c := new(History), time.Now(), Counts{}
	h.Add(now, c)
	for range uptime / Tick {
		now, c = now.Add(Tick), c.after(770, 6, 40)
		h.Add(now, c)
	}
	return h, now
}

func TestRatesAndTotalsAreLabeled(t *testing.T) {
	h, now := steadyHistory(2 * time.Minute)
	got := render(t, nodeOf(nil), h, now)
	for _, want := range []string{"measured over 10 s", "77 requests/s 0.6 failed/s", "80/s 40/s 0",
		"Total in the last 2 min 9,240 requests, 72 failed"} {
		if !strings.Contains(got, want) {
			t.Errorf("the page does not show %q: %s", want, got)
		}
	}
	if got := render(t, nodeOf(nil), new(History), now); !strings.Contains(got, "– requests/s") {
		t.Errorf("the page shows a rate before the first measurement: %s", got)
	}
}

func TestChartsSpanTheUptime(t *testing.T) {
	for uptime, axis := range map[time.Duration]string{
		Tick:              "10 s ago now",
		2 * time.Minute:   "2 min ago now",
		150 * time.Second: "2.5 min ago now",
		40 * time.Minute:  "40 min ago now",
		3 * time.Hour:     "60 min ago now",
	} {
		h, now := steadyHistory(uptime)
		if got := render(t, nodeOf(nil), h, now); strings.Count(got, axis) != 2 {
			t.Errorf("after %v, both time axes should read %q: %s", uptime, axis, got)
		}
		traffic := makeTraffic(h, now)
		for _, c := range slices.Concat(traffic.Requests.Curves, traffic.Times.Curves) {
			if !strings.HasPrefix(c.Path, "M0.0 ") || !strings.Contains(c.Path, "L360.0 ") {
				t.Errorf("after %v, the curve %q does not span the chart: %s", uptime, c.Class, c.Path)
			}
		}
	}
}

func TestPageSaysWhyNodeDoesNotServe(t *testing.T) {
	opening, draining := status.Node{Local: status.Local{Phase: status.Opening}}, nodeOf(cluster("alive"))
	draining.Draining = true
	for want, s := range map[string]status.Node{"opening its database": opening, "is shutting down": draining} {
		if got := render(t, s, new(History), time.Now()); !strings.Contains(got, want) {
			t.Errorf("the page does not show %q: %s", want, got)
		}
	}
}

func TestPageShowsKeyCount(t *testing.T) {
	many, one, member, empty := nodeOf(nil), nodeOf(nil), nodeOf(cluster("alive")), nodeOf(cluster("alive"))
	many.Local.StandaloneKeys, one.Local.StandaloneKeys = 12_345, 1
	member.Cluster.Objects, empty.Cluster.Members[0].Partitions = 12_345, 0
	for want, s := range map[string]status.Node{
		"12,345 keys (estimate) Keys that were overwritten":          many,
		"12,345 keys in the cluster (estimate) Counts each key once": member,
		"1 key (estimate)":                one,
		"– keys No estimate is available": empty,
	} {
		if got := render(t, s, new(History), time.Now()); !strings.Contains(got, want) {
			t.Errorf("the page does not show %q: %s", want, got)
		}
	}
}

func TestSmallMemtableDoesNotLookFull(t *testing.T) {
	bar := makeEngine(&lsm.Metrics{MemtableBytes: 4_000_000}, 64_000_000).Levels[0]
	if bar.Width != 6.3 || words(bar.Size) != "4.00 MB of 64.0 MB" {
		t.Errorf("got %+v", bar)
	}
}

func TestShareCountsTheKeysThatANodeStores(t *testing.T) {
	r := cluster("alive", "alive", "alive", "alive")
	for i := range r.Members {
		r.Members[i].Partitions = 768
	}
	if got := makeRing(r, nil).Members[0].Share; got != "75%" {
		t.Errorf("one of four nodes with three replicas stores %s of the keys", got)
	}
}
