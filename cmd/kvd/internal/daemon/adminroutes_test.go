package daemon

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestRemoteCallersGetOnlyProbesAndMetrics(t *testing.T) {
	a := newAdmin(new(monitor), slog.New(slog.DiscardHandler))
	for path, want := range map[string]int{"/livez": 200, "/readyz": 503, "/metrics": 200, "/": 403, "/live": 403,
		"/debug/pprof/": 403, "/debug/pprof/heap": 403, "/debug/pprof/cmdline": 403} {
		w := httptest.NewRecorder() // the request comes from a non-loopback address
		if a.server.Handler.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil)); w.Code != want {
			t.Errorf("%s: %d, want %d", path, w.Code, want)
		}
	}
}
