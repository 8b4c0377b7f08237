package daemon

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"runtime"
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/status"
	"kvd/cmd/kvd/page"
	"kvd/lsm"
	"kvd/replication"
	"kvd/replication/server"
)

// admin is the read-only HTTP server for the web page, metrics, health probes and profiles.
type admin struct {
	listener net.Listener // nil if disabled
	server   *http.Server
	registry *prometheus.Registry
	log      *slog.Logger
}

// newAdmin creates the server without binding a port.
func newAdmin(h *health, p *nodePage, log *slog.Logger) *admin {
	a := &admin{registry: prometheus.NewRegistry(), log: log}
	build := prometheus.NewGauge(prometheus.GaugeOpts{
		Name:        "kvd_build_info",
		Help:        "Always 1; the labels give the kvd version and the Go version.",
		ConstLabels: prometheus.Labels{"version": cli.Version(), "goversion": runtime.Version()},
	})
	build.Set(1)
	a.registry.MustRegister(build, collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(a.registry, promhttp.HandlerOpts{}))
	p.Register(mux)
	for _, path := range []string{"/livez", "/healthz", "/health"} {
		mux.HandleFunc("GET "+path, h.serveLive)
	}
	mux.HandleFunc("GET /readyz", h.serveReady)
	mux.HandleFunc("/debug/pprof/", page.Guard(pprof.Index))
	mux.HandleFunc("/debug/pprof/cmdline", page.Guard(pprof.Cmdline))
	mux.HandleFunc("/debug/pprof/profile", page.Guard(pprof.Profile))
	mux.HandleFunc("/debug/pprof/symbol", page.Guard(pprof.Symbol))
	mux.HandleFunc("/debug/pprof/trace", page.Guard(pprof.Trace))
	a.server = &http.Server{
		Handler:           mux,
		ReadHeaderTimeout: 5 * time.Second,
		IdleTimeout:       time.Minute,
		MaxHeaderBytes:    16 << 10,
		ErrorLog:          slog.NewLogLogger(log.Handler(), slog.LevelWarn),
	}
	a.server.RegisterOnShutdown(p.Close)
	return a
}

// listen binds addr and starts serving, unless addr is "off".
func (a *admin) listen(addr string) (err error) {
	if addr == "off" {
		return nil
	}
	if a.listener, err = net.Listen("tcp", addr); err != nil {
		return fmt.Errorf("start the admin listener (--admin): %w", err)
	}
	go func() {
		if err := a.server.Serve(a.listener); !errors.Is(err, http.ErrServerClosed) {
			a.log.Error("admin listener failed", "error", err)
		}
	}()
	return nil
}

// show registers the metrics of the open node.
func (a *admin) show(c prometheus.Collector) { a.registry.MustRegister(c) }

// addr returns the listen address, or "off".
func (a *admin) addr() string {
	if a.listener == nil {
		return "off"
	}
	return a.listener.Addr().String()
}

func (a *admin) close() error {
	if a.listener == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	if err := a.server.Shutdown(ctx); err != nil {
		return a.server.Close() // for example, a profile is still running
	}
	return nil
}

// health serves /livez with its aliases, and /readyz. Its methods may be called concurrently.
type health struct {
	mu       sync.Mutex
	db       *lsm.DB // nil until it is open
	node     *replication.Node
	serving  bool
	draining bool
}

func newHealth() *health { return new(health) }

func (h *health) opened(db *lsm.DB, node *replication.Node) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.db, h.node, h.draining = db, node, false
}

func (h *health) ready() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.serving = true
}

func (h *health) drain() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.draining = true
}

// check is one entry in the response to ?verbose.
type check struct {
	Name string `json:"name"`
	OK   bool   `json:"ok"`
	Why  string `json:"why,omitempty"`
}

// readyChecks evaluates the conditions for sending requests to this node.
func (h *health) readyChecks() []check {
	h.mu.Lock()
	defer h.mu.Unlock()
	checks := []check{
		{"database-open", h.db != nil, "the database is still being opened"},
		{"serving", h.serving, "the node is not accepting connections yet"},
		{"not-draining", !h.draining, "the node is shutting down"},
	}
	if h.db != nil {
		state := h.db.Metrics().State
		checks = append(checks, check{"takes-writes", state == "healthy", state})
	}
	if h.node != nil {
		if member := h.node.Health(); member != nil {
			checks = append(checks, check{"caught-up", member.NotReady == "", whyNotReady(member)})
		}
	}
	for i := range checks {
		if checks[i].OK {
			checks[i].Why = ""
		}
	}
	return checks
}

// whyNotReady returns the reason why a member is not ready, with its catch-up progress.
func whyNotReady(h *replication.NodeHealth) string {
	if h.CatchUp.Missing == 0 {
		return h.NotReady
	}
	return h.NotReady + "; " + status.CatchUpProgress(&h.CatchUp)
}

// serveLive reports that the process is running. It must not depend on anything that a restart
// would not fix.
func (h *health) serveLive(w http.ResponseWriter, r *http.Request) {
	writeChecks(w, r, []check{{Name: "process", OK: true}})
}

func (h *health) serveReady(w http.ResponseWriter, r *http.Request) {
	writeChecks(w, r, h.readyChecks())
}

// writeChecks responds with 200 if all checks pass and 503 otherwise. With ?verbose it lists every
// check as JSON.
func writeChecks(w http.ResponseWriter, r *http.Request, checks []check) {
	failed := []string{}
	for _, c := range checks {
		if !c.OK {
			failed = append(failed, c.Name+": "+c.Why)
		}
	}
	code, word := http.StatusOK, "ok"
	if len(failed) > 0 {
		code, word = http.StatusServiceUnavailable, "not ready"
	}
	_, verbose := r.URL.Query()["verbose"]
	w.Header().Set("Cache-Control", "no-store")
	if verbose {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(code)
		_ = json.NewEncoder(w).Encode(map[string]any{"status": word, "checks": checks})
		return
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.WriteHeader(code)
	fmt.Fprintln(w, word)
	for _, f := range failed {
		fmt.Fprintln(w, f)
	}
}

// acquire is like listen, but waits briefly if addr is in use.
func (a *admin) acquire(ctx context.Context, addr string) error {
	return server.RetryInUse(ctx, func() error { return a.listen(addr) })
}

// portAfter returns the default admin address of a member: the port after that of addr, on
// loopback.
func portAfter(addr net.Addr) string {
	_, port, _ := net.SplitHostPort(addr.String())
	n, _ := strconv.Atoi(port) // the address of a bound socket is valid
	return net.JoinHostPort("127.0.0.1", strconv.Itoa(min(n+1, 1<<16-1)))
}
