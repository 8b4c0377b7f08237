package web

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/access"
	"kvd/replication/client"
)

type sample struct{ need, method, target, header, body string }

// samples repeat the rules on purpose, so that a mistake in the route table fails the matrix.
var samples = []sample{
	{"nothing", "GET", "/", "", ""},
	{"nothing", "HEAD", "/", "", ""},
	{"user", "GET", "/unknown", "", ""},
	{"user", "TRACE", "/v1/kv/atomic/a/k", "", ""},
	{"read", "GET", "/v1/kv/atomic/a/k", "", ""},
	{"read", "GET", "/v1/kv/atomic/a/new", "", ""},
	{"read", "HEAD", "/v1/kv/atomic/a/k", "", ""},
	{"read", "GET", "/v1/kv/atomic/a/k", "If-None-Match: *", ""},
	{"read", "GET", "/v1/kv?prefix=atomic/a/", "", ""},
	{"read", "HEAD", "/v1/kv?prefix=atomic/a/s", "", ""},
	{"admin", "GET", "/v1/kv", "", ""},
	{"admin", "GET", "/v1/kv?prefix=atomic/a&limit=1", "", ""},
	{"read", "GET", "/v1/kv?from=atomic/a/{t}a&to=atomic/a/{t}z&reverse", "", ""},
	{"both", "DELETE", "/v1/kv?prefix=atomic/a/{t}", "", ""},
	{"admin", "DELETE", "/v1/kv?from=atomic/a/k&to=atomic/b", "", ""},
	{"write", "PUT", "/v1/kv/atomic/a/k", "", "v"},
	{"write", "DELETE", "/v1/kv/atomic/a/k", "", ""},
	{"write", "POST", "/v1/kv", "Content-Type: application/json", "atomic/a/k=v\natomic/a/new=v"},
	{"admin", "POST", "/v1/kv", "Content-Type: application/json", "atomic/a/k=v\natomic/b/k=v"},
	{"both", "PUT", "/v1/kv/atomic/a/new", "If-None-Match: *", "v"},
	{"both", "PUT", "/v1/kv/atomic/a/k", `If-Match: "1"`, "v"},
	{"both", "DELETE", "/v1/kv/atomic/a/k", "If-Match: *", ""},
	{"nothing", "GET", "/v1/openapi.json", "", ""},
	{"nothing", "HEAD", "/v1/openapi.json", "", ""},
	{"read", "GET", "/v1/kv?prefix=atomic/a/{t}&cursor=&keys_only", "", ""},
	{"admin", "GET", "/v1/kv?prefix=atomic/c/{t}&cursor=", "", ""},
	{"read", "GET", "/v1/changes?prefix=atomic/a/", "", ""},
	{"read", "GET", "/v1/changes?prefix=atomic/a/&stream", "", ""},
	{"admin", "GET", "/v1/changes?prefix=atomic/&wait=1s", "", ""},
	{"admin", "GET", "/v1/changes?prefix=atomic/", "Accept: text/event-stream", ""},
	{"both", "PATCH", "/v1/kv/atomic/a/k?ttl=1h", "", ""},
	{"both", "POST", "/v1/counter/atomic/a/new", asJSON, "1"},
	{"read", "POST", "/v1/read", asJSON, `{"key":"atomic/a/k"}` + "\n" + `{"key":"atomic/a/new"}`},
	{"admin", "POST", "/v1/read", asJSON, `{"key":"atomic/a/k"}` + "\n" + `{"key":"atomic/b/k"}`},
	{"read", "POST", "/v1/txn", asJSON, `{"reads":[{"key":"atomic/a/k"}]}`},
	{"read", "POST", "/v1/txn", asJSON, `{"checks":[{"key":"atomic/a/k","exists":false}]}`},
	{"write", "POST", "/v1/txn", asJSON, `{"writes":[{"key":"atomic/a/k","value":"v"}]}`},
	{"both", "POST", "/v1/txn", asJSON,
		`{"checks":[{"key":"atomic/a/k","exists":true}],"writes":[{"key":"atomic/a/k","delete":true}]}`},
	{"both", "POST", "/v1/txn", asJSON, `{"writes":[{"key":"atomic/a/new","add":1}]}`},
	{"read", "POST", "/v1/txn", asJSON, `{"checks":[{"key":"atomic/a/new","at_least":0}]}`},
	{"admin", "POST", "/v1/txn", asJSON, `{"reads":[{"key":"atomic/a/k"},{"key":"atomic/b/k"}]}`},
	{"admin", "POST", "/v1/txn", asJSON,
		`{"writes":[{"key":"atomic/a/k","value":"v"},{"key":"atomic/b/k","value":"v"}]}`},
}

func (s sample) request(ctx context.Context, authorization string) *http.Request {
	r := httptest.NewRequestWithContext(ctx, s.method, "http://localhost"+s.target, strings.NewReader(s.body))
	if name, value, ok := strings.Cut(s.header, ": "); ok {
		r.Header.Set(name, value)
	}
	if authorization != "" {
		r.Header.Set("Authorization", authorization)
	}
	return r
}

var getKey = sample{method: "GET", target: "/v1/kv/atomic/a/k"}

// connection sends requests that share their connection's context.
type connection struct {
	server        *Server
	ctx           context.Context
	authorization string
}

func connect(d *Server, authorization string) *connection {
	return &connection{d, withLastLogin(context.Background(), nil), authorization}
}

func (c *connection) do(s sample) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	c.server.ServeHTTP(timed{w}, s.request(c.ctx, c.authorization))
	return w
}

func (c *connection) expect(t *testing.T, s sample, status int) {
	t.Helper()
	if w := c.do(s); w.Code != status {
		t.Errorf("%v with %q: %d %s, want %d", s, c.authorization, w.Code, w.Body, status)
	}
}

func bearer(name string) string { return "Bearer " + storetest.Token(name) }

func basic(user, secret string) string {
	return "Basic " + base64.StdEncoding.EncodeToString([]byte(user+":"+secret))
}

func TestEveryRouteHasARuleAndASample(t *testing.T) {
	for _, route := range routes {
		for _, method := range route.methods {
			hasSample := slices.ContainsFunc(samples, func(s sample) bool {
				path, _, _ := strings.Cut(s.target, "?")
				return s.method == method &&
					(path == route.path || hasKey(route.path) && strings.HasPrefix(path, route.path))
			})
			if route.need == 0 || !hasSample {
				t.Errorf("%s %s needs a rule in routes, and an entry in samples", method, route.path)
			}
		}
	}
}

func TestAuthorizationMatrix(t *testing.T) {
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o frontend.Options) {
		users := storetest.NewUsers(t).Enable()
		d, _ := testServer(Options{Auth: users.Auth()})
		d.o.Store, d.listener = o.Store, fixedAddr{}
		defer o.Store.Close()
		for _, s := range samples {
			for _, caller := range storetest.Callers {
				c := connect(d, "")
				users.LogIn(caller, func(token string) {
					c.authorization = "Bearer " + token
					c.expect(t, sample{method: "GET", target: "/unknown"}, http.StatusNotFound)
				})
				isUnchanged := storetest.Seed(t, o.Store)
				w := c.do(s)
				want, isDenied := http.StatusUnauthorized, w.Code == 401 || w.Code == 403
				if caller.May("user") {
					want = http.StatusForbidden
				}
				body := w.Body.String()
				reveals := strings.Contains(body, storetest.Secret) ||
					strings.Contains(body, base64.StdEncoding.EncodeToString([]byte(storetest.Secret)))
				if caller.May(s.need) && (isDenied || w.Code >= 500 || reveals && !caller.May("read")) ||
					!caller.May(s.need) && (w.Code != want || reveals ||
						w.Header().Get("ETag") != "" || !isUnchanged()) {
					t.Errorf("%v as %s: %d %v %s", s, caller.Name, w.Code, w.Header(), body)
				}
			}
		}
	})
}

func TestRevocationAbortsAListing(t *testing.T) {
	users := storetest.NewUsers(t).Enable()
	d, m := open(t, Options{Auth: users.Auth()})
	m.scan = func(fn func([]byte, client.Values) error) error {
		if err := fn([]byte("atomic/a/k"), client.Values{All: [][]byte{make([]byte, 100_000)}}); err != nil {
			return err
		}
		users.Change(access.Change{Do: access.RevokeRights, Name: "reader",
			Grants: []access.Grant{{Prefix: []byte("atomic/a/"), Rights: access.Read}}})
		return fn([]byte("atomic/a/"+storetest.Secret), client.Values{All: [][]byte{nil}})
	}
	c := storetest.Dial(t, d.listener.Addr().String())
	c.Send("GET /v1/kv?prefix=atomic/a/ HTTP/1.1\r\nHost: kvd.example\r\nAuthorization: " +
		bearer("reader") + "\r\n\r\n")
	response, err := http.ReadResponse(c.In, nil)
	if err != nil {
		t.Fatal(err)
	}
	body, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK || err == nil || strings.Contains(string(body), storetest.Secret) {
		t.Errorf("%s, %v, and a body that ends with %s", response.Status, err, body[max(len(body)-200, 0):])
	}
}

func TestPlusSignHintDoesNotRevealForeignKeys(t *testing.T) {
	users := storetest.NewUsers(t).Enable()
	users.Change(access.Change{Do: access.GrantRights, Name: "reader",
		Grants: []access.Grant{{Prefix: []byte("x y"), Rights: access.Read}}})
	d, m := testServer(Options{Auth: users.Auth()})
	connect(d, bearer("reader")).expect(t, sample{method: "GET", target: "/v1/kv?prefix=x+y"}, http.StatusOK)
	if m.requested != 1 {
		t.Errorf("%d scans", m.requested)
	}
}

func TestLogins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const secret = "0123456789abcdef"
		users, token := storetest.NewUsers(t), storetest.Token("reader")
		d, _ := testServer(Options{Auth: users.Auth(), Token: secret})
		shared, failures := connect(d, "Bearer "+secret), uint64(0)
		check := func(c *connection, status int, isFailedLogin bool) {
			t.Helper()
			began := time.Now()
			if c.expect(t, getKey, status); isFailedLogin {
				failures++
			}
			if n := users.FailedLogins()["http"]; n != failures || time.Since(began) > 0 != isFailedLogin {
				t.Errorf("%q: %d failed logins, want %d; delay %v", c.authorization, n, failures, time.Since(began))
			}
		}
		check(shared, http.StatusNotFound, false)
		check(connect(d, ""), http.StatusUnauthorized, false)
		check(connect(d, "Bearer "+token), http.StatusUnauthorized, true)

		policy := users.Enable().Policy()
		check(shared, http.StatusUnauthorized, true)
		for _, right := range []string{"bearer " + token, basic("reader", token), basic("", token)} {
			shared.authorization = right
			check(shared, http.StatusNotFound, false)
		}
		for _, wrong := range []string{"Bearer ", "Bearer kvd_", basic("root", token), basic(token, "")} {
			shared.authorization = wrong
			check(shared, http.StatusUnauthorized, true)
		}
		shared.authorization = ""
		if w := shared.do(getKey); w.Code != http.StatusUnauthorized || len(w.Header()["Www-Authenticate"]) != 2 {
			t.Errorf("without credentials on an authenticated connection: %d %v", w.Code, w.Header())
		}
		if log := users.TakeLog(); strings.Contains(log, token) || strings.Contains(log, secret) {
			t.Errorf("the log has a secret: %s", log)
		}
		users.SetStale()
		check(connect(d, "Bearer "+token), http.StatusServiceUnavailable, false)
		users.SetPolicy(policy)

		for range maxDelayed + 1 {
			go connect(d, "Bearer guess").do(getKey)
		}
		synctest.Wait()
		failures += maxDelayed + 1
		check(connect(d, "Bearer "+token), http.StatusNotFound, false)
		if d.delayed.Load() != maxDelayed {
			t.Errorf("%d refusals are delayed", d.delayed.Load())
		}
		time.Sleep(time.Minute)
	})
}

func TestEnablingUsersClosesAnOpenServer(t *testing.T) {
	users := storetest.NewUsers(t)
	d, _ := testServer(Options{Auth: users.Auth()})
	anonymous, early := connect(d, "Negotiate x"), connect(d, bearer("reader"))
	anonymous.expect(t, getKey, http.StatusNotFound)
	early.expect(t, getKey, http.StatusNotFound)
	users.Enable()
	anonymous.expect(t, getKey, http.StatusUnauthorized)
	early.expect(t, getKey, http.StatusNotFound)
	early.expect(t, sample{method: "DELETE", target: getKey.target}, http.StatusForbidden)
	if d.IsOpen() {
		t.Error("the server claims to need no authentication")
	}
}

func TestCertificateProvesUser(t *testing.T) {
	users := storetest.NewUsers(t).Enable()
	server, named := users.Certificates()
	d, _ := open(t, Options{Auth: users.Auth(), TLS: server})
	for _, c := range []struct {
		certificate, authorization string
		status                     int
	}{
		{"reader", "", 404}, {"writer", "", 403}, {"n1", "", 404}, {"app", "", 401}, {"", "", 401},
		{"app", bearer("reader"), 404}, {"reader", bearer("writer"), 403},
	} {
		conn := tls.Client(storetest.Dial(t, d.listener.Addr().String()).Conn, named(c.certificate))
		fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: kvd\r\nAuthorization: %s\r\n\r\n", getKey.target, c.authorization)
		response, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil || response.StatusCode != c.status {
			t.Errorf("%v: %v, %v", c, response, err)
		}
	}
}

func TestAuthorizationDoesNotAllocate(t *testing.T) {
	d, _ := testServer(Options{Auth: storetest.NewUsers(t).Enable().Auth()})
	r, key := getKey.request(connect(d, "").ctx, bearer("reader")), []byte("atomic/a/k")
	if n := testing.AllocsPerRun(10, func() {
		if caller, err := d.authenticate(nil, r); err != nil || caller.AllowKey(frontend.Read, key) != nil {
			t.Fatal(err)
		}
	}); n > 0 {
		t.Errorf("%v allocations", n)
	}
}

// On a standalone node, the ETag of a write with a causal context is a hash of the remaining values.
func TestWriteOnlyUserLearnsNothingFromETags(t *testing.T) {
	users := storetest.NewUsers(t)
	users.Change(access.Change{Do: access.GrantRights, Name: "writer",
		Grants: []access.Grant{{Prefix: []byte("app/"), Rights: access.Write}}})
	d, _ := testServer(Options{Auth: users.Enable().Auth()})
	d.o.Store, d.listener = frontend.Standalone(storetest.Node(t)), fixedAddr{}
	defer d.o.Store.Close()
	root, writer := connect(d, bearer("root")), connect(d, bearer("writer"))
	const key = "/v1/kv/app/pin"
	own := writer.do(sample{method: "PUT", target: key, body: "guess"}).Header().Get("ETag")
	for _, method := range []string{"PUT", "DELETE"} {
		var tags []string
		for _, secret := range []string{"7", "8"} {
			root.expect(t, sample{method: "PUT", target: key, body: secret}, http.StatusNoContent)
			w := writer.do(sample{method: method, target: key, header: "If-Match: " + own, body: "v"})
			if w.Code != http.StatusForbidden || w.Header().Get("ETag") != "" {
				t.Errorf("%s with a causal context: %d %v", method, w.Code, w.Header())
			}
			tags = append(tags, writer.do(sample{method: method, target: key, body: "v"}).Header().Get("ETag"))
		}
		if tags[0] != tags[1] {
			t.Errorf("the ETag of a %s depends on the previous value: %q", method, tags)
		}
	}
}

func TestBearerChallengeHasARealm(t *testing.T) {
	d, _ := testServer(Options{Auth: storetest.NewUsers(t).Enable().Auth()})
	d.listener = fixedAddr{}
	if got := connect(d, "").do(getKey).Header().Get("WWW-Authenticate"); got != `Bearer realm="kvd"` {
		t.Errorf("the challenge is %q", got)
	}
}

func TestChangeOfUsersNoticesWritesInProgress(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o frontend.Options) {
		users := storetest.NewUsers(t).Enable()
		d, _ := testServer(Options{Auth: users.Auth()})
		d.o.Store, d.listener = o.Store, fixedAddr{}
		defer o.Store.Close()
		c := connect(d, "")
		c.authorization = "Bearer " + storetest.Token("root")
		users.CheckAdmissions(func() { c.do(sample{method: "PUT", target: "/v1/kv/atomic/a/k", body: "v"}) })
	})
}
