package page

import (
	"slices"
	"strings"
	"testing"
	"time"
)

// render returns the text of the page for a state and a history.
func render(t *testing.T, s State, h *History, now time.Time) string {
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
	got := render(t, State{}, h, now)
	for _, want := range []string{"measured over 10 s", "77 requests/s 0.6 failed/s", "80/s 40/s 0",
		"Total in the last 2 min 9,240 requests, 72 failed"} {
		if !strings.Contains(got, want) {
			t.Errorf("the page does not show %q: %s", want, got)
		}
	}
	if got := render(t, State{}, new(History), now); !strings.Contains(got, "– requests/s") {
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
		if got := render(t, State{}, h, now); strings.Count(got, axis) != 2 {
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

func TestPageShowsKeyCount(t *testing.T) {
	n := uint64(12_345)
	for want, s := range map[string]State{
		"12,345 keys (estimate) Keys that were overwritten":          {KeyCount: &n},
		"12,345 keys in the cluster (estimate) Counts each key once": {KeyCount: &n, Ring: cluster("alive")},
		"1 key (estimate)":                {KeyCount: new(uint64(1))},
		"– keys No estimate is available": {Ring: cluster("alive")},
	} {
		if got := render(t, s, new(History), time.Now()); !strings.Contains(got, want) {
			t.Errorf("the page does not show %q: %s", want, got)
		}
	}
}
