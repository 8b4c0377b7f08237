package daemon

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/netquic"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/node"
)

// adminFixture is the admin port of a standalone node that has users and the key app/k.
type adminFixture struct {
	*admin
	t      *testing.T
	db     *lsm.DB
	guard  *access.Guard
	tokens map[string]string
	logged bytes.Buffer
}

func newAdminFixture(t *testing.T) *adminFixture {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	if err == nil {
		err = node.InitStandalone(db)
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	f := &adminFixture{t: t, db: db, tokens: map[string]string{"anonymous": ""}}
	f.guard = access.NewGuard(slog.New(slog.NewTextHandler(&f.logged, nil)))
	f.admin = newAdmin(monitorOf(node.New(db, node.Options{})), slog.New(slog.DiscardHandler))
	n := f.monitor.node.Load()
	n.guard = f.guard
	store := n.store()
	defer store.Close()
	large := bytes.Repeat([]byte("the-value "), 7000) // the page lists the key
	if _, err := store.Put(t.Context(), []byte("app/k"), large, client.WriteOptions{}); err != nil {
		t.Fatal(err)
	}
	grant := func(prefix string, r access.Right) []access.Grant {
		return []access.Grant{{Prefix: []byte(prefix), Rights: r}}
	}
	for _, u := range []access.NewUser{{Name: "administrator", Admin: true}, {Name: "revoked", Admin: true},
		{Name: "read-only", Grants: grant("app/", access.Read)},
		{Name: "write-only", Grants: grant("app/", access.Write)},
		{Name: "read-write", Grants: grant("app/", access.Read|access.Write)},
		{Name: "other-prefix", Grants: grant("other/", access.Read|access.Write)},
	} {
		f.tokens[u.Name] = access.NewToken()
		u.Token = access.HashToken(f.tokens[u.Name])
		f.change(access.Change{Do: access.AddUsers, Users: []access.NewUser{u}})
	}
	f.change(access.Change{Do: access.RemoveUser, Name: "revoked"})
	return f
}

func (f *adminFixture) change(c access.Change) {
	p, err := f.guard.Policy().Apply(c)
	if err != nil {
		f.t.Fatal(err)
	}
	f.guard.SetPolicy(p)
}

const localPeer, remotePeer = "127.0.0.1:5000", "192.0.2.1:5000"

// get serves a request without the network. Its context is canceled, which ends streams, profiles
// and the delay of a failed login immediately.
func (f *adminFixture) get(path, peer, caller string, isBasic bool) *httptest.ResponseRecorder {
	ctx, cancel := context.WithCancel(f.t.Context())
	defer cancel()
	if !strings.Contains(path, "?key=") {
		cancel()
	}
	r := httptest.NewRequestWithContext(ctx, http.MethodGet, "http://127.0.0.1:7401"+path, nil)
	r.RemoteAddr = peer
	if token := f.tokens[caller]; token != "" && isBasic {
		r.SetBasicAuth(caller, token)
	} else if token != "" {
		r.Header.Set("Authorization", "Bearer "+token)
	}
	w := httptest.NewRecorder()
	f.server.Handler.ServeHTTP(w, r)
	return w
}

// adminRules is the specification of the admin port. A route that is missing here fails the test.
var adminRules = map[string]adminRule{
	"/livez": forEveryone, "/healthz": forEveryone, "/health": forEveryone, "/readyz": forEveryone,
	"/metrics": forEveryone,
	"/":        forUsers, "/live": forUsers, "/page.css": forUsers, "/page.js": forUsers, "/icon.svg": forUsers,
	"/debug/pprof/": forAdministrators, "/debug/pprof/cmdline": forAdministrators,
	"/debug/pprof/profile": forAdministrators, "/debug/pprof/symbol": forAdministrators,
	"/debug/pprof/trace": forAdministrators,
}

func TestAdminPortMatrix(t *testing.T) {
	testform.Slow(t)
	f := newAdminFixture(t)
	var routes []adminRoute
	mux := http.NewServeMux()
	for _, route := range f.routes() {
		if route.rule == forAdministrators { // real profiles are expensive
			route.serve = serveLive
		}
		routes = append(routes, route)
		mux.HandleFunc(route.pattern, f.guarded(route))
	}
	f.server.Handler = mux
	for _, mode := range []string{"disabled", "disabled insecure", "disabled secure", "enabled", "enabled insecure"} {
		f.isUsersOnly = strings.HasSuffix(mode, " secure")
		isEnabled := strings.HasPrefix(mode, "enabled")
		if f.isOpenToNetwork = strings.HasSuffix(mode, "insecure"); isEnabled {
			f.change(access.Change{Do: access.Enable})
		}
		for _, route := range routes {
			path := strings.TrimSuffix(strings.TrimPrefix(route.pattern, "GET "), "{$}")
			rule, ok := adminRules[path]
			if !ok {
				t.Fatalf("adminRules lacks %s", path)
			}
			for caller := range f.tokens {
				for _, peer := range []string{localPeer, remotePeer} {
					want := http.StatusOK
					switch {
					case rule == forEveryone, !isEnabled && !f.isUsersOnly && (peer == localPeer || f.isOpenToNetwork):
					case isEnabled && (caller == "anonymous" || caller == "revoked"):
						want = http.StatusUnauthorized
					case !isEnabled, rule == forAdministrators && caller != "administrator":
						want = http.StatusForbidden
					}
					w := f.get(path, peer, caller, f.isOpenToNetwork)
					if w.Code != want || (w.Header().Get("WWW-Authenticate") != "") != (want == 401) {
						t.Errorf("%s: %s for %s at %s: status %d, want %d", mode, path, caller, peer, w.Code, want)
					}
					if rule == forEveryone && strings.Contains(w.Body.String(), "app/") {
						t.Errorf("%s reveals a key", path)
					}
				}
			}
		}
	}
	logged := f.logged.String()
	for _, line := range []string{
		"user=administrator address=" + remotePeer + " protocol=admin command=profile result=ok",
		"user=read-only address=" + localPeer + " protocol=admin command=profile result=denied"} {
		if !strings.Contains(logged, line) || strings.Contains(logged, f.tokens["revoked"]) {
			t.Errorf("the log lacks %q, or contains a token", line)
		}
	}
	metrics := f.get("/metrics", remotePeer, "anonymous", false).Body.String()
	for _, line := range []string{"kvd_auth_enabled 1", "kvd_auth_users 5",
		fmt.Sprintf(`kvd_auth_login_failures_total{protocol="admin"} %d`, 2*2*(len(routes)-5))} {
		if !strings.Contains(metrics, "\n"+line+"\n") {
			t.Errorf("the metrics lack %s", line)
		}
	}
}

func TestPageShowsKeysWithinTheCallersRights(t *testing.T) {
	f := newAdminFixture(t)
	f.isOpenToNetwork = true
	for peer, want := range map[string]bool{localPeer: true, remotePeer: false} {
		if got := strings.Contains(f.get("/", peer, "anonymous", false).Body.String(), "app/k"); got != want {
			t.Errorf("without users, %s sees the key: %v", peer, got)
		}
	}
	f.change(access.Change{Do: access.Enable})
	for caller, want := range map[string]bool{"administrator": true, "read-only": true, "read-write": true,
		"write-only": false, "other-prefix": false} {
		page := f.get("/", remotePeer, caller, true).Body.String()
		lookup := f.get("/?key=app/k", remotePeer, caller, true).Body.String()
		if strings.Contains(page, "app/k") != want || strings.Contains(lookup, "the-value") != want ||
			strings.Contains(lookup, "permission denied") == want {
			t.Errorf("%s may read the key: %v, but gets %s", caller, want, lookup)
		}
		if strings.Contains(page, "only to administrators") == (caller == "administrator") {
			t.Errorf("%s: wrong redaction: %s", caller, page)
		}
	}
}

// The page asks for the viewer before each live update, with the request that opened the stream.
func TestOpenPageLosesAccess(t *testing.T) {
	f := newAdminFixture(t)
	open := func(peer, caller string) *http.Request {
		r := httptest.NewRequest(http.MethodGet, "/live", nil)
		r.RemoteAddr = peer
		r.Header.Set("Authorization", "Bearer "+f.tokens[caller])
		session, _ := f.login(r)
		r = r.WithContext(access.NewContext(r.Context(), session))
		if _, ok := f.viewer(r); !ok {
			t.Fatalf("%s cannot open the page", caller)
		}
		return r
	}
	lose := func(r *http.Request, c access.Change) {
		f.change(c)
		if _, ok := f.viewer(r); ok {
			t.Errorf("the page stays open after %q", c)
		}
	}
	n := f.monitor.node.Swap(nil)
	early := open(localPeer, "anonymous")
	f.monitor.node.Store(n)
	lose(open(localPeer, "anonymous"), access.Change{Do: access.Enable})
	lose(early, access.Change{Do: access.Enable})
	lose(open(localPeer, "read-only"), access.Change{Do: access.RemoveUser, Name: "read-only"})
	lose(open(remotePeer, "read-write"), access.Change{Do: access.Disable})
}

func TestLocalProfilesWorkWhileTheDatabaseOpens(t *testing.T) {
	f := &adminFixture{t: t}
	f.admin = newAdmin(new(monitor), slog.New(slog.NewTextHandler(&f.logged, nil)))
	for _, x := range []struct {
		name, peer, flag string
		want             int
	}{
		{"goroutine", localPeer, "", 200}, {"cmdline", localPeer, "", 503}, {"%63mdline", localPeer, "", 503},
		{"goroutine", localPeer, "secure", 503}, {"goroutine", remotePeer, "", 503},
		{"goroutine", remotePeer, "insecure-any-admin", 503},
	} {
		f.isUsersOnly, f.isOpenToNetwork = x.flag == "secure", x.flag == "insecure-any-admin"
		if w := f.get("/debug/pprof/"+x.name, x.peer, "anonymous", false); w.Code != x.want {
			t.Errorf("%+v: status %d", x, w.Code)
		}
	}
	if logged := f.logged.String(); strings.Count(logged, "command=profile result=ok") != 1 {
		t.Errorf("audit log: %s", logged)
	}
}

func TestEarlyProfileEndsWhenTheNodeOpensWithUsers(t *testing.T) {
	f := newAdminFixture(t)
	f.change(access.Change{Do: access.Enable})
	n := f.monitor.node.Swap(nil)
	profile := func(w http.ResponseWriter, r *http.Request) {
		f.monitor.node.Store(n)
		<-r.Context().Done()
		w.WriteHeader(http.StatusNoContent)
	}
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, "http://127.0.0.1/debug/pprof/profile", nil)
	r.RemoteAddr = localPeer
	if f.guarded(adminRoute{rule: forAdministrators, serve: profile})(w, r); w.Code != http.StatusNoContent {
		t.Errorf("status %d: %s", w.Code, w.Body)
	}
}

func TestReadyzQuotesErrorsOnlyToCallersWithFullAccess(t *testing.T) {
	f := newAdminFixture(t)
	if err := f.db.Close(); err != nil {
		t.Fatal(err)
	}
	s := f.monitor.node.Load().status()
	check := func(peer string, want bool) {
		t.Helper()
		for _, path := range []string{"/readyz", "/readyz?verbose"} {
			w := f.get(path, peer, "anonymous", false)
			if w.Code != http.StatusServiceUnavailable || strings.Contains(w.Body.String(), s.EngineText()) != want {
				t.Errorf("%s at %s: status %d: %s", path, peer, w.Code, w.Body)
			}
		}
	}
	check(localPeer, true)
	check(remotePeer, false)
	f.isUsersOnly = true
	check(localPeer, false)
	f.isUsersOnly, f.isOpenToNetwork = false, true
	check(remotePeer, true)
	f.change(access.Change{Do: access.Enable})
	check(localPeer, false)
	check(remotePeer, false)
}

func TestAdminPortServesTLSAndPlainHTTP(t *testing.T) {
	f, dir := newAdminFixture(t), t.TempDir()
	must := func(err error) {
		if t.Helper(); err != nil {
			t.Fatal(err)
		}
	}
	_, err := netquic.CreateAuthority(dir)
	must(err)
	must(netquic.IssueNode(dir, "n1"))
	must(netquic.IssueClient(dir, "read-only"))
	f.monitor.node.Load().identity, err = netquic.LoadCluster(dir, "n1")
	must(err)
	f.change(access.Change{Do: access.Enable})
	must(f.listen(t.Context(), "127.0.0.1:0"))
	defer f.close()
	silent, err := net.Dial("tcp", f.addr()) // must not block the other clients
	must(err)
	defer silent.Close()
	authority, err := os.ReadFile(filepath.Join(dir, netquic.AuthorityCertFile))
	must(err)
	for _, x := range []struct {
		scheme, path, cert string
		want               int
	}{
		{"http", "/readyz", "", 200}, {"https", "/readyz", "", 200}, {"https", "/", "", 401},
		{"https", "/", "read-only", 200}, {"https", "/debug/pprof/heap", "read-only", 403},
		{"https", "/debug/pprof/cmdline", "n1", 200},
	} {
		config := &tls.Config{RootCAs: x509.NewCertPool()}
		config.RootCAs.AppendCertsFromPEM(authority)
		if x.cert != "" {
			pair, err := tls.LoadX509KeyPair(filepath.Join(dir, x.cert+".pem"), filepath.Join(dir, x.cert+".key"))
			must(err)
			config.Certificates = []tls.Certificate{pair}
		}
		c := http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
		resp, err := c.Get(x.scheme + "://" + f.addr() + x.path)
		must(err)
		body, _ := io.ReadAll(resp.Body)
		if resp.Body.Close(); resp.StatusCode != x.want {
			t.Errorf("%+v: status %d: %s", x, resp.StatusCode, body)
		}
	}
	// Another machine is not prompted for a token that it would send unencrypted.
	if w := f.get("/", remotePeer, "anonymous", false); w.Code != 403 || !strings.Contains(w.Body.String(), "https://") {
		t.Errorf("status %d: %s", w.Code, w.Body)
	}
}

func TestAdminPortAcceptsTheUserNameDefault(t *testing.T) {
	f := newAdminFixture(t)
	f.change(access.Change{Do: access.Enable})
	for name, want := range map[string]int{"default": http.StatusOK, "other-name": http.StatusUnauthorized} {
		f.tokens[name] = f.tokens["read-only"]
		if w := f.get("/page.css", localPeer, name, true); w.Code != want {
			t.Errorf("%s: %d, want %d", name, w.Code, want)
		}
	}
}

// Clients that requested profiles in a loop took so much CPU time that all large writes timed out.
func TestProfilesArePaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const requests = 5
		starts, began := make(chan time.Duration, requests), time.Now()
		serve := paced(func(http.ResponseWriter, *http.Request) { starts <- time.Since(began) })
		var clients sync.WaitGroup
		for range requests {
			clients.Go(func() { serve(httptest.NewRecorder(), httptest.NewRequest("GET", "/", nil)) })
		}
		clients.Wait()
		for i := range time.Duration(requests) {
			if at := <-starts; at != i*profileInterval {
				t.Errorf("request %d began after %v", i, at)
			}
		}
	})
}
