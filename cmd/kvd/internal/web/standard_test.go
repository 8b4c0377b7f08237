package web

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
)

// requester sends one request with optional header names and values, and checks its status.
type requester func(want int, method, target, body string, header ...string) *httptest.ResponseRecorder

// standalone returns a requester for a front end of a real standalone node.
func standalone(t *testing.T) requester {
	d := New(Options{Store: frontend.Standalone(storetest.Node(t)), Logger: slog.New(slog.DiscardHandler)})
	t.Cleanup(func() { _ = d.Close() })
	return func(want int, method, target, body string, header ...string) *httptest.ResponseRecorder {
		t.Helper()
		r := httptest.NewRequest(method, "http://localhost/v1/kv"+target, strings.NewReader(body))
		for i := 0; i < len(header); i += 2 {
			r.Header.Add(header[i], header[i+1])
		}
		w := httptest.NewRecorder()
		if d.ServeHTTP(timed{w}, r); w.Code != want {
			t.Errorf("%s %s %q: %d, want %d: %.100s", method, target, header, w.Code, want, w.Body)
		}
		return w
	}
}

func TestEncodedBodyIsRefused(t *testing.T) {
	t.Parallel()
	do := standalone(t)
	for _, coding := range []string{"gzip", "identity, br"} {
		w := do(http.StatusUnsupportedMediaType, "PUT", "/k", "x", "Content-Encoding", coding)
		if got := w.Header().Get("Accept-Encoding"); got != "identity" {
			t.Errorf("Accept-Encoding: %s", got)
		}
		do(http.StatusUnsupportedMediaType, "POST", "", "x", "Content-Encoding", coding, "Content-Type", linesType)
	}
	do(http.StatusNotFound, "GET", "/k", "")
	do(http.StatusNoContent, "PUT", "/k", "x", "Content-Encoding", "Identity")
}

func TestHeadHasContentLength(t *testing.T) {
	t.Parallel()
	do := standalone(t)
	for _, size := range []int{0, 5000} {
		do(http.StatusNoContent, "PUT", "/k", strings.Repeat("v", size))
		if got := do(http.StatusOK, "HEAD", "/k", "").Header().Get("Content-Length"); got != strconv.Itoa(size) {
			t.Errorf("Content-Length %q, want %d", got, size)
		}
	}
}

func TestConditionsAcceptListsAndProxyTags(t *testing.T) {
	t.Parallel()
	do := standalone(t)
	const key = "/atomic/k"
	stale := do(http.StatusNoContent, "PUT", key, "1").Header().Get("ETag")
	tag := do(http.StatusNoContent, "PUT", key, "2").Header().Get("ETag")
	gzipped := func(tag string) string { return strings.TrimSuffix(tag, `"`) + `-gzip"` }
	for _, current := range []string{"*", tag, "W/" + tag, gzipped(tag), stale + `, "other", ` + tag} {
		do(http.StatusOK, "GET", key, "", "If-Match", current)
		do(http.StatusNotModified, "GET", key, "", "If-None-Match", current)
	}
	for _, other := range []string{stale, gzipped(stale), stale + `, "other"`} {
		do(http.StatusPreconditionFailed, "GET", key, "", "If-Match", other)
		do(http.StatusOK, "GET", key, "", "If-None-Match", other)
		do(http.StatusPreconditionFailed, "PUT", key, "3", "If-Match", other)
		do(http.StatusPreconditionFailed, "DELETE", key, "", "If-Match", other)
	}
	tag = do(http.StatusNoContent, "PUT", key, "3", "If-Match", gzipped(tag)).Header().Get("ETag")
	tag = do(http.StatusNoContent, "PUT", key, "4", "If-Match", tag+", "+stale).Header().Get("ETag")
	do(http.StatusNoContent, "DELETE", key, "", "If-Match", stale, "If-Match", tag)
	do(http.StatusNotFound, "GET", key, "", "If-None-Match", "*")

	do(http.StatusNoContent, "PUT", "/plain", "1")
	tag = do(http.StatusOK, "GET", "/plain", "").Header().Get("ETag")
	do(http.StatusOK, "GET", "/plain", "", "If-Match", tag)
	do(http.StatusNotModified, "GET", "/plain", "", "If-None-Match", "*")
	do(http.StatusNoContent, "PUT", "/plain", "2", "If-Match", gzipped(tag))
	do(http.StatusPreconditionFailed, "GET", "/plain", "", "If-Match", tag)
	do(http.StatusBadRequest, "PUT", "/plain", "3", "If-Match", tag+`, "AWs"`)
}

func TestPrefixWithReservedCharacters(t *testing.T) {
	t.Parallel()
	do := standalone(t)
	for _, key := range []string{"a+b", "c;d", "e%20f", "e+f"} {
		do(http.StatusNoContent, "PUT", "/"+key, "v")
	}
	for prefix, want := range map[string]string{
		"a%2B": `{"key":"a+b","value":"v"}`,
		"c;":   `{"key":"c;d","value":"v"}`,
		"e+":   `{"key":"e f","value":"v"}`,
		"a%20": "",
		"x+":   "",
	} {
		if got := strings.TrimSpace(do(http.StatusOK, "GET", "?prefix="+prefix, "").Body.String()); got != want {
			t.Errorf("%s: %s, want %s", prefix, got, want)
		}
	}
	if w := do(http.StatusBadRequest, "GET", "?limit=5&prefix=a+", ""); !strings.Contains(w.Body.String(), "%2B") {
		t.Error(w.Body)
	}
}
