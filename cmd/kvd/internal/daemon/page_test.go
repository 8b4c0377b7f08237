package daemon

import (
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/web"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/node"
	"kvd/replication/wire"
)

// The page shows a value only if HTTP serves it without authentication. It always shows the size.
func TestPageHidesValues(t *testing.T) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if err := node.InitStandalone(db); err != nil {
		t.Fatal(err)
	}
	log := slog.New(slog.DiscardHandler)
	p := monitorOf(node.New(db, node.Options{}))
	n := p.node.Load()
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
	if s := p.pageStatus(t.Context()); !s.Draining {
		t.Errorf("the page does not say that the node stops: %+v", s)
	}
}

// A foreign web page cannot start a profile, for example through an image URL. Metrics can be
// scraped under any host name.
func TestCrossOriginProfileIsRejected(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	a := newAdmin(new(monitor), log)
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

func TestPageCountsKeysOfStandaloneNode(t *testing.T) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if err := node.InitStandalone(db); err != nil {
		t.Fatal(err)
	}
	m := monitorOf(node.New(db, node.Options{}))
	store := m.node.Load().store()
	defer store.Close()
	for i := range 300 { // every key is written three times
		_, err := store.Put(t.Context(), fmt.Append(nil, i%100), []byte("v"), client.WriteOptions{TTL: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
	}
	s := m.pageStatus(t.Context())
	if got, _ := s.EstimateKeys(); got != 100 {
		t.Errorf("estimated %d keys, want 100", got)
	}
}

func TestLookupTellsADownReplicaFromOneWithoutTheKey(t *testing.T) {
	for want, r := range map[string]wire.ReplicaHas{
		"down":           {State: "down", Response: "none"},
		"no response":    {State: "alive", Response: "none"},
		"read failed":    {State: "alive", Response: "failed"},
		"not stored":     {State: "alive", Response: "nothing"},
		"5 B, version 2": {State: "alive", Response: "object", Siblings: []wire.ExplainedItem{{Bytes: 5, Version: 2}}},
	} {
		if got := describeReplica(&r); got != want {
			t.Errorf("%+v is described as %q, want %q", r, got, want)
		}
	}
}
