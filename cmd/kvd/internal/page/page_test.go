package page

import (
	"bufio"
	"context"
	"encoding/json"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"reflect"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/status"
	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// served serves the page of a node with the given state.
func served(t *testing.T, state func() status.Node) *httptest.Server {
	t.Helper()
	key := func(_ context.Context, typed string) Key {
		return Key{Name: typed, Values: []Value{{Bytes: 12, Data: []byte("<b>hello</b>")}}}
	}
	p := New(Options{Status: func(context.Context) status.Node { return state() }, Key: key,
		History: new(History), Viewer: seesEverything, Logger: slog.New(slog.DiscardHandler)})
	p.pause = time.Millisecond
	mux := muxOf(p)
	s := httptest.NewServer(mux)
	t.Cleanup(s.Close)
	t.Cleanup(p.Close)
	return s
}

func seesEverything(*http.Request) (Viewer, bool) {
	return Viewer{MayRead: func([]byte) bool { return true }}, true
}

func muxOf(p *Page) *http.ServeMux {
	mux := http.NewServeMux()
	for pattern, serve := range p.Routes() {
		mux.HandleFunc(pattern, serve)
	}
	return mux
}

func get(t *testing.T, url string, headers ...string) (status int, body string) {
	t.Helper()
	r, err := http.NewRequest(http.MethodGet, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i < len(headers); i += 2 {
		if r.Header.Set(headers[i], headers[i+1]); headers[i] == "Host" {
			r.Host = headers[i+1]
		}
	}
	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	var text strings.Builder
	if _, err := bufio.NewReader(resp.Body).WriteTo(&text); err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, text.String()
}

// words returns the visible text of a page.
func words(page string) string {
	page = regexp.MustCompile(`(?s)<[^>]*>`).ReplaceAllString(page, " ")
	return strings.Join(strings.Fields(strings.ReplaceAll(page, "\u00a0", " ")), " ")
}

func cluster(states ...string) *wire.Ring {
	equal := 3.0
	owners := []int{0, 1, 2}
	r := &wire.Ring{Self: "n1", Replicas: 3, Owners: [][]int{owners[:min(len(states), 3)]}}
	for i, state := range states {
		r.Members = append(r.Members, wire.RingMember{ID: ring.NodeID("n" + string(rune('1'+i))),
			Addr: "10.0.0.1:7400", State: state, Connected: state == "alive", Partitions: 1024,
			EqualSeconds: &equal})
	}
	return r
}

// nodeOf returns the status of a healthy member with the ring r, or of a standalone node if r is nil.
func nodeOf(r *wire.Ring) (s status.Node) {
	s.Version, s.Cluster, s.Engine.State, s.Local.Address = "v1", r, "healthy", "10.0.0.1:7400"
	return s
}

// withHotKey adds a hot key to s.
func withHotKey(s status.Node, key string) status.Node {
	s.Keys = &stats.KeyFigures{Hot: make([]stats.HotKey, 1)}
	s.Keys.Hot[0].Text = key
	return s
}

// TestPageOfACluster checks that the page shows the members, their data and the health issues.
func TestPageOfACluster(t *testing.T) {
	s := nodeOf(cluster("alive", "down", "suspect", "alive"))
	s.Cluster.Members[1].Hints, s.Cluster.Members[1].EqualSeconds = 12_345, nil
	s.Backup = &status.Backup{URL: "s3://b/kvd", Error: "no such bucket"}
	server := served(t, func() status.Node { return s })
	_, page := get(t, server.URL)
	got := words(page)
	for _, want := range []string{"4 nodes", "1 down", "n2 down", "100% – 12,345 –",
		"n3 suspect", "n4 10.0.0.1:7400 100% – 0 in sync",
		"in both directions 2 more n2 does not respond: restart it;", "--dead the last backup of n1 failed"} {
		if !strings.Contains(got, want) {
			t.Errorf("the page does not say %q: %s", want, got)
		}
	}
	const want = "Each key has 2 replicas, but the replication factor is 3."
	if got := describeCopies(cluster("alive", "alive")); got != want {
		t.Errorf("two nodes have %s", got)
	}
}

func TestPageNamesSloppyBuckets(t *testing.T) {
	for name, want := range map[string]string{
		ring.SloppySetting("cart"): "replicas. Quorums are sloppy in cart/.",
		ring.SloppyAll:             "sloppy in all buckets that are not linearizable.",
		ring.FeedSetting("cart"):   "replicas.",
	} {
		m := &wire.ClusterMembers{Settings: ring.Settings{name: ring.SloppyOn}}
		if got := makeRing(cluster("alive", "alive", "alive"), m).Facts; !strings.HasSuffix(got, want) {
			t.Errorf("with the setting %s: %s", name, got)
		}
	}
}

// TestPageOfAStandaloneNode checks that the page shows no ring and no health issues.
func TestPageOfAStandaloneNode(t *testing.T) {
	s := nodeOf(nil)
	s.DiskFreeBytes, s.UptimeSeconds = new(int64(322e9)), (50 * time.Hour).Seconds()
	s.Backup = &status.Backup{URL: "s3://b/kvd", Last: new(time.Now().Add(-3 * time.Hour))}
	s.Engine.Levels[1] = lsm.LevelMetrics{Tables: 3, Bytes: 180e6}
	server := served(t, func() status.Node { return s })
	_, page := get(t, server.URL)
	got := words(page)
	for _, want := range []string{"up 2 days", "Level 1 180 MB", "322 GB free", "3 h ago, to s3://b/kvd"} {
		if !strings.Contains(got, want) {
			t.Errorf("the page does not say %q: %s", want, got)
		}
	}
	if !strings.Contains(page, `role="status"></div>`) || strings.Contains(page, `class="ring"`) {
		t.Errorf("the page has a ring or issues: %s", page)
	}
}

// TestNamesAreEscaped checks that the names of zones, directories and keys are never interpreted as
// HTML.
func TestNamesAreEscaped(t *testing.T) {
	const evil = "<script>alert(1)</script>\"'><img src=x onerror=alert(1)>\r\n\x00\u202e"
	s := withHotKey(nodeOf(cluster("alive")), evil)
	s.Cluster.Self, s.Cluster.Members[0].ID, s.Cluster.Members[0].Addr = evil, evil, evil
	s.Local.Address, s.Version = evil, evil
	s.Local.Members = &wire.ClusterMembers{Waits: evil, Progress: ring.Progress{Partitions: 1}}
	s.Backup = &status.Backup{URL: evil, Error: evil, Last: new(time.Now())}
	server := served(t, func() status.Node { return s })
	_, page := get(t, server.URL)
	if strings.Contains(page, "<script>") || strings.Contains(page, "<img") {
		t.Errorf("text has become HTML: %s", page)
	}
	if !strings.Contains(page, "&lt;script&gt;") {
		t.Errorf("the text is not there: %s", page)
	}
	_, page = get(t, server.URL+"/?key="+url.QueryEscape(evil))
	if strings.Contains(page, "<script>") || strings.Contains(page, "<img") || strings.Contains(page, "<b>hello") {
		t.Errorf("a key or its value has become HTML: %s", page)
	}
}

// TestValuePreview checks that text is shown unchanged, and that other values are quoted.
func TestValuePreview(t *testing.T) {
	long := strings.Repeat("é", 1500)
	for value, want := range map[string]string{
		"":                   "",
		"{\n\t\"a\": 1\n}":   "{\n\t\"a\": 1\n}",
		"a\x00b":             `"a\x00b"`,
		"\u202etxt.exe":      `"\u202etxt.exe"`,
		"\xff\xfe":           `"\xff\xfe"`,
		long:                 long[:2000],
		"x" + long:           "x" + long[:1998],
		"\xff" + long + "\n": strconv.Quote("\xff" + long[:1999]),
	} {
		text, left := preview([]byte(value))
		if text != want {
			t.Errorf("%q is shown as %q, want %q", value, text, want)
		}
		if isCut := len(value) > 2000; isCut != (left > 0) {
			t.Errorf("%d bytes are said to be left of %d", left, len(value))
		}
	}
}

// TestOtherPagesGetNothing checks that requests from pages of other origins are rejected, including
// through DNS rebinding. Following a link must still work.
func TestOtherPagesGetNothing(t *testing.T) {
	server := served(t, func() status.Node { return withHotKey(nodeOf(nil), "secret") })
	for _, x := range []struct {
		what    string
		status  int
		headers []string
	}{
		{"curl", 200, nil},
		{"its own script", 200, []string{"Sec-Fetch-Site", "same-origin", "Sec-Fetch-Mode", "cors"}},
		{"a typed address", 200, []string{"Sec-Fetch-Site", "none", "Sec-Fetch-Mode", "navigate"}},
		{"a link", 200, []string{"Sec-Fetch-Site", "cross-site", "Sec-Fetch-Mode", "navigate",
			"Sec-Fetch-Dest", "document"}},
		{"a frame", 403, []string{"Sec-Fetch-Site", "cross-site", "Sec-Fetch-Mode", "navigate",
			"Sec-Fetch-Dest", "iframe"}},
		{"a script of another page", 403, []string{"Sec-Fetch-Site", "cross-site", "Sec-Fetch-Mode", "cors"}},
		{"one on another port", 403, []string{"Sec-Fetch-Site", "same-site", "Sec-Fetch-Mode", "no-cors"}},
		{"one of an old browser", 403, []string{"Origin", "http://evil.example"}},
		{"a name that stands for this machine", 403, []string{"Host", "evil.example:7401"}},
	} {
		status, body := get(t, server.URL, x.headers...)
		if status != x.status || status != 200 && strings.Contains(body, "secret") {
			t.Errorf("%s: %d, want %d: %s", x.what, status, x.status, body)
		}
	}
}

func TestPageShowsOnlyWhatTheViewerMaySee(t *testing.T) {
	s := withHotKey(nodeOf(nil), "secret-key")
	s.Backup = &status.Backup{URL: "s3://secret-url", Last: new(time.Now()), Error: "open /secret-path"}
	s.Engine.State = "disk full: /secret-path"
	all, none := func([]byte) bool { return true }, func([]byte) bool { return false }
	for want, viewer := range map[string]Viewer{
		"secret-key secret-url secret-path lookup": {MayRead: all},
		"secret-url secret-path":                   {},
		"secret-key lookup":                        {MayRead: all, IsRedacted: true},
		"lookup":                                   {MayRead: none, IsRedacted: true},
	} {
		p := New(Options{History: new(History), Status: func(context.Context) status.Node { return s },
			Key:    func(context.Context, string) Key { return Key{Name: "lookup"} },
			Viewer: func(*http.Request) (Viewer, bool) { return viewer, true }})
		w := httptest.NewRecorder()
		muxOf(p).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/?key=any", nil))
		for _, text := range []string{"secret-key", "secret-url", "secret-path", "lookup"} {
			if got := strings.Contains(w.Body.String(), text); w.Code != 200 || got != strings.Contains(want, text) {
				t.Errorf("a viewer of %q: status %d, and sees %s: %v", want, w.Code, text, got)
			}
		}
	}
}

// TestPageReceivesLiveUpdates checks that changes are pushed to an open page.
func TestPageReceivesLiveUpdates(t *testing.T) {
	var polls atomic.Int64
	server := served(t, func() status.Node {
		if polls.Add(1) == 1 {
			return nodeOf(cluster("alive", "alive"))
		}
		return nodeOf(cluster("alive", "down"))
	})
	resp, err := http.Get(server.URL + "/live")
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	lines := bufio.NewScanner(resp.Body)
	for _, want := range []string{"all alive", "1 down"} {
		var page string
		for page == "" && lines.Scan() {
			if data, ok := strings.CutPrefix(lines.Text(), "data: "); ok {
				if err := json.Unmarshal([]byte(data), &page); err != nil {
					t.Fatal(err)
				}
			}
		}
		if !strings.Contains(page, want) {
			t.Fatalf("%q is not in %s", want, page)
		}
	}
}

// TestOpenPagesShareState checks that open pages share one state lookup, and that their number is
// limited.
func TestOpenPagesShareState(t *testing.T) {
	var polls atomic.Int64
	p := New(Options{Status: func(context.Context) status.Node { polls.Add(1); return nodeOf(nil) },
		History: new(History), Viewer: seesEverything})
	p.pause = time.Hour
	server := httptest.NewServer(http.HandlerFunc(p.serveLive))
	defer server.Close()
	defer p.Close()
	for i := range maxStreams + 1 {
		resp, err := http.Get(server.URL)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		if isFull := resp.StatusCode == http.StatusServiceUnavailable; isFull != (i == maxStreams) {
			t.Fatalf("page %d: %d", i, resp.StatusCode)
		}
	}
	if n := polls.Load(); n != 1 {
		t.Errorf("the status was collected %d times", n)
	}
}

// TestUnchangedPageIsNotResent checks that the charts do not change until a point is added.
func TestUnchangedPageIsNotResent(t *testing.T) {
	h, at := new(History), time.Now()
	for i := range 5 {
		h.Add(at.Add(time.Duration(i)*Tick), Counts{}.after(uint64(i*1000), 0, 40))
	}
	s := new(nodeOf(nil))
	now := at.Add(5 * Tick)
	if a, b := makeView(s, h, now), makeView(s, h, now.Add(time.Second)); !reflect.DeepEqual(a.Traffic, b.Traffic) {
		t.Errorf("a second later the curves are others: %+v, %+v", a.Traffic, b.Traffic)
	}
}

func TestPageShowsNoticesOnlyToAdministrators(t *testing.T) {
	s := nodeOf(cluster("alive", "alive", "alive"))
	s.Cluster.Members[0].Zone = "a"
	s.Cluster.Members[1].Slow = &wire.Slowness{Work: "reads", LatencySeconds: 0.04}
	for _, isRedacted := range []bool{false, true} {
		p := New(Options{Status: func(context.Context) status.Node { return s }, History: new(History),
			Viewer: func(*http.Request) (Viewer, bool) { return Viewer{IsRedacted: isRedacted}, true },
			Logger: slog.New(slog.DiscardHandler)})
		server := httptest.NewServer(muxOf(p))
		t.Cleanup(server.Close)
		t.Cleanup(p.Close)
		code, page := get(t, server.URL)
		for _, notice := range []string{"on n2, reads are slow (p95 of 40ms", "the zone is missing for n2, n3"} {
			if code != http.StatusOK || strings.Contains(words(page), notice) == isRedacted {
				t.Errorf("redacted: %t, notice %q: %d %s", isRedacted, notice, code, words(page))
			}
		}
	}
}
