package web

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/connlimit"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/budget"
	"kvd/replication/client"
)

// rawClient is one connection to a server.
type rawClient struct {
	net.Conn
	in *bufio.Reader
}

func dialRaw(t *testing.T, d *Server) rawClient {
	t.Helper()
	conn, err := net.Dial("tcp", d.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	conn.SetDeadline(time.Now().Add(time.Minute))
	return rawClient{conn, bufio.NewReader(conn)}
}

// send sends a whole request before it reads the response, and returns the status.
func (c rawClient) send(t *testing.T, method, target, body string) int {
	t.Helper()
	if _, err := fmt.Fprintf(c, "%s %s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s",
		method, target, len(body), body); err != nil {
		t.Fatal(err)
	}
	r, err := http.ReadResponse(c.in, nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(io.Discard, r.Body); err != nil {
		t.Fatal(err)
	}
	return r.StatusCode
}

func await(t *testing.T, what string, isTrue func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !isTrue(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("still waiting until %s", what)
		}
	}
}

func TestIdleConnectionsDoNotBlockClients(t *testing.T) {
	testform.Slow(t)
	pool := connlimit.NewPool(2, 1<<30)
	d, _ := open(t, Options{Connections: pool})
	var uploads []rawClient
	for range 2 {
		c := dialRaw(t, d)
		fmt.Fprint(c, "PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nExpect: 100-continue\r\n\r\n")
		if r, err := http.ReadResponse(c.in, nil); err != nil || r.StatusCode != http.StatusContinue {
			t.Fatal(r, err)
		}
		uploads = append(uploads, c)
	}
	if status := dialRaw(t, d).send(t, "GET", "/v1/kv/k", ""); status != http.StatusServiceUnavailable {
		t.Errorf("status %d while all connections are in use", status)
	}
	for _, c := range uploads {
		fmt.Fprint(c, "v")
		if r, err := http.ReadResponse(c.in, nil); err != nil || r.StatusCode != http.StatusNoContent {
			t.Fatal(r, err)
		}
	}
	await(t, "an idle connection is replaced", func() bool {
		c := dialRaw(t, d)
		defer c.Close()
		return c.send(t, "GET", "/v1/kv/k", "") == http.StatusOK
	})
	if m := pool.Metrics(); m.Evicted != 1 || m.Refused == 0 {
		t.Errorf("%+v", m)
	}
}

func TestUploadsBeyondTheBudgetAreRefused(t *testing.T) {
	memory := budget.NewMemory(8 << 20)
	d, store := open(t, Options{Memory: memory})
	c := dialRaw(t, d)
	status := c.send(t, "PUT", "/v1/kv/large", strings.Repeat("v", 8<<20))
	if status != http.StatusRequestEntityTooLarge { // a retry could not succeed
		t.Errorf("status %d", status)
	}
	longKey := "/v1/kv/" + strings.Repeat("k", 60<<10)
	if status := c.send(t, "PUT", longKey, strings.Repeat("v", 100<<10)); status != http.StatusNoContent {
		t.Errorf("status %d on the same connection", status)
	}
	await(t, "all memory is released", func() bool { return memory.Metrics().UsedBytes == 0 })
	if err := d.Shutdown(t.Context()); err != nil || len(store.pairs) != 1 {
		t.Errorf("%v; %d pairs are stored", err, len(store.pairs))
	}
}

func TestBracesInValuesAreNotChargedAsLines(t *testing.T) {
	line := `{"key":"k","value":"` + strings.Repeat("{}", 1000) + `"}`
	if n := maxLines([]byte(line + "\n" + line)); n != 2 {
		t.Errorf("%d lines", n)
	}
}

func TestHeadersBeyondTheBudgetAreRefused(t *testing.T) {
	d, _ := open(t, Options{Memory: budget.NewMemory(1 << 20)})
	target := "/v1/kv/" + strings.Repeat("%6b", 60<<10)
	if status := dialRaw(t, d).send(t, "GET", target, ""); status != http.StatusServiceUnavailable {
		t.Errorf("status %d", status)
	}
}

// A value of zero bytes takes six times its size as JSON, which does not fit the budget.
func TestLargeResponsesAreStreamed(t *testing.T) {
	testform.Slow(t)
	eachStore(t, func(t *testing.T, c *connection, o frontend.Options) {
		value := make([]byte, maxPageBytes)
		for _, key := range []string{"atomic/{t}1", "atomic/{t}2"} {
			if _, err := o.Store.Put(t.Context(), []byte(key), value, client.WriteOptions{}); err != nil {
				t.Fatal(err)
			}
		}
		memory := budget.NewMemory(6 << 20)
		c.server.o.Memory = memory
		for s, values := range map[sample]int{
			{method: "POST", target: "/v1/txn", header: asJSON, body: `{"reads":[{"key":"atomic/{t}1"}]}`}: 1,
			{method: "GET", target: "/v1/kv?prefix=atomic/&cursor="}:                                       1,
			{method: "GET", target: "/v1/kv?prefix=atomic/"}:                                               2,
		} {
			w := c.do(s)
			if n := bytes.Count(w.Body.Bytes(), []byte(`\u0000`)); w.Code != http.StatusOK || n != values*len(value) {
				t.Errorf("%s: status %d with %d bytes of values: %.200s", s.target, w.Code, n, w.Body)
			}
			if length := w.Header().Get("Content-Length"); values == 1 && length != fmt.Sprint(w.Body.Len()) {
				t.Errorf("%s: Content-Length %s for %d bytes", s.target, length, w.Body.Len())
			}
		}
		if m := memory.Metrics(); m.UsedBytes != 0 {
			t.Errorf("%+v", m)
		}
	})
}

func TestLargeHeadersLeaveMemoryForRequests(t *testing.T) {
	memory := budget.NewMemory(16 << 20)
	d, _ := open(t, Options{Memory: memory})
	for range 4 { // each declares a body, and never sends it
		fmt.Fprintf(dialRaw(t, d), "PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nX: %s\r\n\r\n",
			strings.Repeat("x", 200<<10))
	}
	await(t, "a header is refused", func() bool { return memory.Metrics().Refused > 0 })
	if m := memory.Metrics(); m.UsedBytes > m.LimitBytes/16*9 {
		t.Errorf("%+v", m)
	}
}

func TestBracesInValuesAreNotChargedAsEntries(t *testing.T) {
	document := strings.Repeat(`{\"name\":\"text\"}`, 1000)
	if n := maxEntries([]byte(`{"writes":[{"key":"k","value":"` + document + `"}]}`)); n > 2 {
		t.Errorf("%d entries", n)
	}
	if n := maxEntries([]byte(`{"reads":[` + strings.Repeat(`{"key":"\\"},`, 1000))); n < 1000 {
		t.Errorf("%d entries for keys that end in a backslash", n)
	}
}

func TestErrorsQuoteOnlyShortPiecesOfARequest(t *testing.T) {
	d, _ := testServer(Options{})
	c := connect(d, "")
	long := strings.Repeat("x", 100_000)
	for _, s := range []sample{
		{method: "POST", target: "/v1/txn", header: asJSON, body: `{"` + long + `":[]}`},
		{method: "POST", target: "/v1/txn", header: asJSON, body: `{"writes":[{"ttl":"` + long + `"}]}`},
		{method: "GET", target: "/v1/kv?" + long},
		{method: "GET", target: "/v1/kv?limit=" + long},
		{method: "GET", target: "/v1/kv/k?r=" + long},
		{method: "PUT", target: "/v1/kv/k?ttl=" + long},
		{method: "PUT", target: "/v1/kv/k", header: "Content-Encoding: " + long},
		{method: "GET", target: "/" + long},
	} {
		if w := c.do(s); w.Code < 400 || w.Body.Len() > 2*maxErrorBytes {
			t.Errorf("%.30s %.30s: status %d with %d bytes", s.target, s.body, w.Code, w.Body.Len())
		}
	}
}
