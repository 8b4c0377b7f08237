package web

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// memory is an in-memory store that counts the requests that reach it.
type memory struct {
	frontend.Store
	pairs     map[string][]byte
	requested int
	scan      func(fn func(key []byte, v client.Values) error) error
}

func (*memory) Now() time.Time { return time.Now() }

func (m *memory) Get(_ context.Context, key []byte, _ client.ReadOptions) (v client.Values, _ error) {
	m.requested++
	if value, ok := m.pairs[string(key)]; ok {
		v.All = [][]byte{value}
	}
	return v, nil
}

func (m *memory) Put(_ context.Context, key, value []byte,
	_ client.WriteOptions) (client.Written, error) {
	m.requested++
	m.pairs[string(key)] = value
	return client.Written{Context: append([]byte{1}, key...)}, nil
}

func (m *memory) Delete(_ context.Context, key []byte, _ client.WriteOptions) (client.Written, error) {
	m.requested++
	delete(m.pairs, string(key))
	return client.Written{}, nil
}

func (m *memory) PutIf(ctx context.Context, key, value []byte, when client.Condition,
	o client.WriteOptions) (client.Written, error) {
	if _, ok := m.pairs[string(key)]; ok == reflect.DeepEqual(when, client.IfAbsent) {
		return client.Written{}, &client.ConditionError{Outcome: wire.Outcome{Version: 7}}
	}
	w, err := m.Put(ctx, key, value, o)
	w.Version = 7
	return w, err
}

func (m *memory) DeleteIfWith(ctx context.Context, key []byte, _ client.Condition, _ client.WriteOptions) error {
	_, err := m.Delete(ctx, key, client.WriteOptions{})
	return err
}

func (m *memory) DeleteRangeFunc(_ context.Context, _, _ []byte, _ client.WriteOptions,
	before func([][]byte) error) (int, error) {
	return 0, before(nil)
}

func (m *memory) PutAll(_ context.Context, pairs []client.Pair, _ client.WriteOptions,
	_ func(int)) error {
	m.requested++
	for _, p := range pairs {
		m.pairs[string(p.Key)] = p.Value
	}
	return nil
}

func (m *memory) ScanPage(_ context.Context, _, _, _ []byte, _ int, _ client.ReadOptions,
	fn func(key []byte, v client.Values) error) ([]byte, error) {
	m.requested++
	if m.scan != nil {
		return nil, m.scan(fn)
	}
	return nil, nil
}

func (m *memory) Add(_ context.Context, _ []byte, by int64, _ client.WriteOptions) (int64, error) {
	m.requested++
	return by, nil
}

func (m *memory) Transact(context.Context, client.Txn) (client.TxnResult, error) {
	m.requested++
	return client.TxnResult{}, nil
}

func (m *memory) NextChanges(context.Context, []byte, []byte, time.Duration) (client.Changes, error) {
	m.requested++
	return client.Changes{}, nil
}

func (m *memory) Watch(_ context.Context, _, _ []byte, fn func(client.Changes) error) error {
	m.requested++
	return errors.Join(fn(client.Changes{}), client.ErrClosed)
}

func (m *memory) Close() error { return nil }

// testServer returns a front end that parses lines of the form KEY=VALUE.
func testServer(o Options) (*Server, *memory) {
	m := &memory{pairs: map[string][]byte{}}
	o.Store, o.Logger = m, slog.New(slog.DiscardHandler)
	o.Lines = Lines{
		Parse: func(line []byte) (p client.Pair, err error) {
			key, value, ok := bytes.Cut(line, []byte("="))
			if !ok {
				err = errors.New("no pair")
			}
			return client.Pair{Key: key, Value: value}, err
		},
	}
	return New(o), m
}

// open starts a front end on a free port.
func open(t *testing.T, o Options) (*Server, *memory) {
	t.Helper()
	d, m := testServer(o)
	if err := d.Listen("127.0.0.1:0"); err != nil {
		t.Fatal(err)
	}
	d.Start()
	t.Cleanup(func() {
		if err := d.Close(); err != nil {
			t.Error(err)
		}
	})
	return d, m
}

// FuzzRequests checks that no cross-origin request reaches the store, that values are returned
// unchanged, and that errors are JSON.
func FuzzRequests(f *testing.F) {
	f.Add("PUT", "/v1/kv/a%20b%00?w=ALL", "127.0.0.1:7480", "", "", "", "", "value")
	f.Add("GET", "/v1/kv?prefix=a&limit=3", "localhost", "", "same-origin", "", "", "")
	f.Add("POST", "/v1/kv", "[::1]:7480", "http://[::1]:7480", "", "", "application/json", "a=1\r\n\nb=2")
	f.Add("POST", "/v1/kv", "evil.example", "http://evil.example", "same-origin", "", "text/plain", "a=1")
	f.Add("GET", "/v1/kv?cursor=AWs&keys_only", "localhost", "", "", "", "", "")
	f.Add("POST", "/v1/txn", "localhost", "", "", "", "application/json", `{"reads":[{"key":"k"}]}`)
	f.Add("POST", "/v1/txn", "localhost", "", "", "", "text/plain", `{"reads":[{"key":"k"}]}`)
	f.Add("GET", "/v1/changes?prefix=a/&cursor=AWs&wait=1s", "localhost", "", "", "", "", "")
	f.Add("GET", "/v1/changes?prefix=a/&stream", "localhost", "", "", "", "", "")
	f.Add("POST", "/v1/counter/k", "localhost", "", "", "", "text/plain", "1")
	f.Add("DELETE", "/v1/kv/k", "127.0.0.1", "null", "cross-site", `W/"YWI"`, "", "")
	f.Fuzz(func(t *testing.T, method, target, host, origin, site, tag, kind, body string) {
		r, err := http.NewRequest(method, "http://node"+target, strings.NewReader(body))
		if err != nil || !strings.HasPrefix(target, "/") {
			t.Skip()
		}
		r.Host = host
		for name, value := range map[string]string{"Origin": origin, "Sec-Fetch-Site": site,
			"If-Match": tag, "Content-Type": kind} {
			if value != "" {
				r.Header.Set(name, value)
			}
		}
		d, m := testServer(Options{})
		d.listener = fixedAddr{}
		w := httptest.NewRecorder()
		d.ServeHTTP(timed{w}, r)

		name, _, _ := strings.Cut(strings.ToLower(host), ":")
		isElsewhere := name != "localhost" && strings.Count(host, ":") <= 1 && hasLetter.MatchString(name)
		IsForeign := origin != "" && !strings.HasSuffix(strings.ToLower(origin), "://"+strings.ToLower(host))
		isCrossSite := site != "" && site != "same-origin" && site != "none"
		if m.requested > 0 && (isElsewhere || IsForeign || isCrossSite) {
			t.Errorf("%s %s from %q, %q, to %q got through", method, target, origin, site, host)
		}
		if m.requested > 0 && method == "POST" && !strings.Contains(strings.ToLower(kind), "json") {
			t.Errorf("a body of type %q was taken for JSON", kind)
		}
		var failed failure
		if w.Code >= 400 && method != "HEAD" &&
			(json.Unmarshal(w.Body.Bytes(), &failed) != nil || failed.Error == "") {
			t.Errorf("%s %s: %d without a reason: %q", method, target, w.Code, w.Body)
		}
		if method == "PUT" && w.Code == http.StatusNoContent {
			r.Method, r.URL.RawQuery = "GET", ""
			r.Header.Del("If-Match") // it names the value that the PUT has replaced
			w = httptest.NewRecorder()
			d.ServeHTTP(timed{w}, r)
			if w.Code != http.StatusOK || w.Body.String() != body {
				t.Errorf("%s has %d %q, not %q", target, w.Code, w.Body, body)
			}
		}
	})
}

// hasLetter matches host names, but not IPv4 addresses.
var hasLetter = regexp.MustCompile(`[a-z]`)

// timed is a ResponseRecorder that accepts deadlines, as a connection does.
type timed struct{ *httptest.ResponseRecorder }

func (timed) SetWriteDeadline(time.Time) error { return nil }

type fixedAddr struct{ net.Listener }

func (fixedAddr) Addr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 7480} }

// TestConditionalRequests checks that conditions use the standard headers, with plain version
// numbers as ETags.
func TestConditionalRequests(t *testing.T) {
	d, _ := testServer(Options{})
	d.listener = fixedAddr{}
	for _, c := range []struct {
		method, header, value string
		want                  int
		tag                   string
	}{
		{"PUT", "If-None-Match", "*", http.StatusNoContent, `"7"`},
		{"PUT", "If-None-Match", "*", http.StatusPreconditionFailed, `"7"`},
		{"PUT", "If-None-Match", `"7"`, http.StatusNotImplemented, ""},
		{"PUT", "If-Match", "*", http.StatusNoContent, `"7"`},
		{"PUT", "If-Match", `W/"7"`, http.StatusNoContent, `"7"`},
		{"PUT", "If-Match", "AWs", http.StatusNoContent, `"AWs"`}, // a context: no condition
		{"PUT", "If-Match", "?", http.StatusBadRequest, ""},
		{"POST", "If-Match", "7", http.StatusBadRequest, ""},
		{"DELETE", "If-Match", "7", http.StatusNoContent, ""},
	} {
		target := "http://node/v1/kv/k"
		if c.method == "POST" {
			target = "http://node/v1/kv"
		}
		r := httptest.NewRequest(c.method, target, strings.NewReader("v"))
		r.Host = "localhost"
		r.Header.Set(c.header, c.value)
		r.Header.Set("Content-Type", "application/json")
		w := httptest.NewRecorder()
		d.ServeHTTP(timed{w}, r)
		if w.Code != c.want || w.Header().Get("ETag") != c.tag {
			t.Errorf("%s with %s: %s: %d, ETag %s, want %d, %s: %s", c.method, c.header, c.value, w.Code,
				w.Header().Get("ETag"), c.want, c.tag, w.Body)
		}
	}
}

// TestInterruptedListIsAborted checks that a client cannot mistake a partial list for a complete
// one.
func TestInterruptedListIsAborted(t *testing.T) {
	d, m := open(t, Options{})
	many := 0
	m.scan = func(fn func(key []byte, v client.Values) error) error {
		for range many {
			if err := fn([]byte("k"), client.Values{All: [][]byte{[]byte("v")}}); err != nil {
				return err
			}
		}
		return client.ErrOverloaded
	}
	resp, err := http.Get(d.URL() + "/v1/kv")
	if err != nil || resp.StatusCode != http.StatusServiceUnavailable {
		t.Errorf("%v %v, want the status of the error", resp, err)
	}
	_ = resp.Body.Close()
	many = 100_000
	if resp, err = http.Get(d.URL() + "/v1/kv"); err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	lastLine := `{"error":"` + frontend.ErrorText(client.ErrOverloaded) + "\"}\n"
	if err == nil || !bytes.HasSuffix(body, []byte(lastLine)) {
		t.Errorf("%v after ...%q", err, body[max(0, len(body)-50):])
	}
}

// TestCertificates checks that the front end of a cluster admits clients with a certificate of that
// cluster.
func TestCertificates(t *testing.T) {
	dir := t.TempDir()
	_, err := netquic.CreateAuthority(dir)
	if err := errors.Join(err, netquic.IssueClient(dir, "app")); err != nil {
		t.Fatal(err)
	}
	node, err := netquic.LoadCluster(dir, "n1")
	if err != nil {
		t.Fatal(err)
	}
	pem, err := os.ReadFile(filepath.Join(dir, netquic.AuthorityCertFile))
	if err != nil {
		t.Fatal(err)
	}
	app, err := tls.LoadX509KeyPair(filepath.Join(dir, "app.pem"), filepath.Join(dir, "app.key"))
	if err != nil {
		t.Fatal(err)
	}
	d, _ := open(t, Options{TLS: node.HTTPS(true)})
	get := func(certs ...tls.Certificate) (string, error) {
		trusted := x509.NewCertPool()
		trusted.AppendCertsFromPEM(pem)
		c := http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: trusted,
			ServerName: "kvd", Certificates: certs}}}
		defer c.CloseIdleConnections()
		resp, err := c.Get(d.URL() + "/")
		if err != nil {
			return "", err
		}
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		return string(body), err
	}
	body, err := get(app)
	if err != nil || !strings.Contains(body, "curl --cacert ca.pem --connect-to kvd:") ||
		!strings.Contains(body, " --cert NAME.pem --key NAME.key https://kvd:") {
		t.Errorf("%v\n%s", err, body)
	}
	if _, err := get(); err == nil {
		t.Error("let in without a certificate")
	}
	other := t.TempDir()
	_, err = netquic.CreateAuthority(other)
	if err := errors.Join(err, netquic.IssueClient(other, "app")); err != nil {
		t.Fatal(err)
	}
	untrusted, err := tls.LoadX509KeyPair(filepath.Join(other, "app.pem"), filepath.Join(other, "app.key"))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := get(untrusted); err == nil {
		t.Error("let in with a certificate of another cluster")
	}
}
