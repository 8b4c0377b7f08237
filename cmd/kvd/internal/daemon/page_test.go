package daemon

import (
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/status"
	"kvd/cmd/kvd/internal/status/statustest"
	"kvd/cmd/kvd/web"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The page shows a value only if HTTP serves it without authentication. It always shows the size.
func TestPageHidesValues(t *testing.T) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if err := replication.FoundAlone(db); err != nil {
		t.Fatal(err)
	}
	log := slog.New(slog.DiscardHandler)
	n := &servedNode{node: replication.NewNode(db, replication.NodeOptions{})}
	p := newNodePage(log)
	p.node.Store(newCollector(db, n))
	store := n.store()
	defer store.Close()
	key := "line\nbreak"
	_, err = store.Put(t.Context(), []byte(key), []byte("secret"), client.WriteOptions{TTL: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	for name, x := range map[string]struct {
		server *web.Server
		want   string
	}{
		"open":    {web.New(web.Options{Logger: log}), "secret"},
		"a token": {web.New(web.Options{Logger: log, Token: "word"}), ""},
		"off":     {nil, ""},
	} {
		n.http = x.server
		k := p.key(t.Context(), `"line\nbreak"`)
		if k.Error != "" || len(k.Values) != 1 || k.Values[0].Bytes != 6 || k.Values[0].Expires.IsZero() {
			t.Fatalf("%s: %+v", name, k)
		}
		if got := string(k.Values[0].Data); got != x.want || k.IsHidden != (x.want == "") {
			t.Errorf("HTTP is %s: the page shows %q", name, got)
		}
	}
	if k := p.key(t.Context(), "none"); k.Error != "" || len(k.Values) != 0 {
		t.Errorf("a key without a value: %+v", k)
	}
	n.node.Drain()
	if s := p.state(t.Context()); s.Waits == "" {
		t.Errorf("the page does not say that the node stops: %+v", s)
	}
}

// A foreign web page cannot start a profile, for example through an image URL. Metrics can be
// scraped under any host name.
func TestPagesCannotProfile(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	a := newAdmin(newHealth(), newNodePage(log), log)
	for path, want := range map[string]int{"/debug/pprof/cmdline": http.StatusForbidden,
		"/metrics": http.StatusOK} {
		r := httptest.NewRequest(http.MethodGet, path, nil)
		r.RemoteAddr, r.Host = "127.0.0.1:50000", "db.example:7401"
		r.Header.Set("Sec-Fetch-Site", "cross-site")
		w := httptest.NewRecorder()
		if a.server.Handler.ServeHTTP(w, r); w.Code != want {
			t.Errorf("%s: %d, want %d", path, w.Code, want)
		}
	}
}

// A node can report cluster issues without querying the other nodes.
func TestClusterFromGossip(t *testing.T) {
	own := new(status.Node)
	own.Engine.State = "healthy"
	own.Cluster = &wire.Ring{Self: "n1", Replicas: 3, Owners: [][]int{{0, 1, 2}}}
	for i := range 3 {
		own.Cluster.Members = append(own.Cluster.Members, wire.RingMember{
			ID: ring.NodeID(fmt.Sprintf("n%d", i+1)), State: "alive", Connected: i > 0})
	}
	if got := status.ClusterFromGossip(own, nil, time.Now()).Issues(); len(got) > 0 {
		t.Errorf("all is well, but: %v", got)
	}
	own.Cluster.Members[1].State = "down"
	got := pageIssues(status.ClusterFromGossip(own, nil, time.Now()).Issues())
	if len(got) != 1 || got[0].What != "n2 does not respond" {
		t.Errorf("n2 is down: %v", got)
	}
	own.Cluster.Members[2].State = "down"
	got = pageIssues(status.ClusterFromGossip(own, nil, time.Now()).Issues())
	if len(got) != 3 || got[1].What != "n2 does not respond" {
		t.Errorf("with most copies away that comes first: %v", got)
	}
}

func TestPageCountsKeysOfStandaloneNode(t *testing.T) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if err := replication.FoundAlone(db); err != nil {
		t.Fatal(err)
	}
	n := &servedNode{node: replication.NewNode(db, replication.NodeOptions{})}
	store := n.store()
	defer store.Close()
	for i := range 300 { // every key is written three times
		_, err := store.Put(t.Context(), fmt.Append(nil, i%100), []byte("v"), client.WriteOptions{TTL: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
	}
	if got := n.node.EstimateKeys(); got != 100 {
		t.Errorf("estimated %d keys, want 100", got)
	}
}

func TestEstimateClusterKeys(t *testing.T) {
	for name, x := range map[string]struct {
		partitions, missing int
		want                string
	}{
		"replica of every partition": {ring.Partitions, 0, "3000"},
		"replica of a quarter":       {ring.Partitions / 4, 0, "12000"},
		"no partitions":              {0, 0, "none"},
		"catching up":                {ring.Partitions, 1, "none"},
	} {
		r := &wire.Ring{Self: "n2", Objects: 3000,
			Members: []wire.RingMember{{ID: "n1", Partitions: 7}, {ID: "n2", Partitions: x.partitions}}}
		got, h := "none", &replication.NodeHealth{CatchUp: replication.CatchUp{Missing: x.missing}}
		if n := estimateClusterKeys(r, h); n != nil {
			got = fmt.Sprint(*n)
		}
		if got != x.want {
			t.Errorf("%s: estimated %s, want %s", name, got, x.want)
		}
		if h.BuildingTrees = true; estimateClusterKeys(r, h) != nil {
			t.Errorf("%s: estimated from incomplete Merkle trees", name)
		}
	}
}

func TestPageShowsCatchUp(t *testing.T) {
	v := statustest.ReportingCluster()
	statustest.Empty(v, "n3")
	got := pageIssues(status.ClusterFromGossip(v.Nodes["n3"], v.Members, v.Now).Issues())
	if len(got) != 1 || got[0].What != "n3 is catching up, with 1 of 3 partitions complete (33%)" {
		t.Errorf("the page says: %v", got)
	}
}
