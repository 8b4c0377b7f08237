package web

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
)

func (c *connection) doOnce(s sample, idempotencyKey string) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), s.request(c.ctx, c.authorization)
	r.Header.Set("Idempotency-Key", idempotencyKey)
	c.server.ServeHTTP(timed{w}, r)
	return w
}

func TestIdempotencyKey(t *testing.T) {
	eachStore(t, func(t *testing.T, c *connection, _ frontend.Options) {
		const key = "/v1/kv/atomic/k"
		reset := sample{method: "PUT", target: key, body: "7"}
		for i, test := range []struct {
			status                       int
			method, target, header, body string
		}{
			{204, "PUT", key, "", "v"},
			{204, "PUT", key, `If-Match: "1", CURRENT`, "v"},
			{412, "PUT", key, "If-None-Match: *", "v"},
			{204, "DELETE", key, "", ""},
			{204, "DELETE", key, "If-Match: *", ""},
			{200, "POST", "/v1/counter/atomic/k", asJSON, "1"},
			{200, "POST", pathOfTxn, asJSON,
				`{"reads":[{"key":"atomic/k"}],"writes":[{"key":"atomic/k","value":"v"}]}`},
		} {
			header := strings.Replace(test.header, "CURRENT", c.do(reset).Header().Get("ETag"), 1)
			s, once := sample{"", test.method, test.target, header, test.body}, strings.Repeat("x", 1+100*i)
			first := c.doOnce(s, once)
			c.do(reset)
			again := c.doOnce(s, `"`+once+`"`)
			if first.Code != test.status || again.Code != first.Code || again.Body.String() != first.Body.String() ||
				again.Header().Get("ETag") != first.Header().Get("ETag") {
				t.Errorf("%v: first %v, then %v", s, first, again)
			}
			if w := c.doOnce(reset, once); w.Code != http.StatusUnprocessableEntity {
				t.Errorf("another request after %v: %v", s, w)
			}
			w := c.do(sample{method: "GET", target: "/v1/kv"})
			if w.Body.String() != `{"key":"atomic/k","value":"7"}`+"\n" {
				t.Errorf("after %v, the listing is %q", s, w.Body)
			}
		}
	})
}

// Executed without its idempotency key, the repetition of a PUT revived a deleted key.
func TestIdempotencyKeyThatCannotApplyIsRefused(t *testing.T) {
	eachStore(t, func(t *testing.T, c *connection, _ frontend.Options) {
		c.expect(t, sample{method: "PUT", target: "/v1/kv/atomic/k", body: strings.Repeat("v", 1<<20+1)}, 204)
		c.expect(t, sample{method: "PUT", target: "/v1/kv/plain", body: "v"}, 204)
		for _, s := range []sample{
			{method: "PUT", target: "/v1/kv/token/7", body: "v"},
			{method: "DELETE", target: "/v1/kv/plain"},
			{method: "DELETE", target: "/v1/kv?prefix=plain"},
			{method: "POST", target: "/v1/kv", header: asJSON, body: "atomic/a=v"},
			{method: "POST", target: pathOfTxn, header: asJSON,
				body: `{"reads":[{"key":"atomic/k"}],"writes":[{"key":"atomic/k","delete":true}]}`},
		} {
			w := c.doOnce(s, "once")
			if (w.Code != 501 && w.Code != 413) || !strings.Contains(w.Body.String(), "Idempotency-Key") {
				t.Errorf("%v: %d, %.200s", s, w.Code, w.Body)
			}
		}
		for key, status := range map[string]int{"token/7": 404, "atomic/a": 404, "plain": 200, "atomic/k": 200} {
			c.expect(t, sample{method: "GET", target: "/v1/kv/" + key}, status)
		}
	})
}
