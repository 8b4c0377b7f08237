package daemon

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"runtime"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"kvd/cmd/internal/release"
	"kvd/cmd/kvd/internal/connlimit"
	"kvd/cmd/kvd/internal/page"
	"kvd/cmd/kvd/internal/status"
	"kvd/lsm/budget"
	"kvd/replication/server"
)

// adminHeaderMemory is the budget for large request headers. It is separate from that of the node,
// so that the port works before the node is open, and while it is short of memory.
const adminHeaderMemory = 2 << 20

// admin is the read-only HTTP server for the web page, metrics, health probes and profiles.
type admin struct {
	listener net.Listener // nil if disabled
	server   *http.Server
	registry *prometheus.Registry
	monitor  *monitor
	page     *page.Page
	log      *slog.Logger

	connections *connlimit.Pool // must be set before listen

	// These settings apply while authentication is disabled. They must be set before listen.
	isOpenToNetwork bool // --insecure-any-admin
	isUsersOnly     bool // --secure
}

// newAdmin creates the server without binding a port.
func newAdmin(m *monitor, log *slog.Logger) *admin {
	a := &admin{registry: prometheus.NewRegistry(), monitor: m, log: log}
	build := prometheus.NewGauge(prometheus.GaugeOpts{
		Name: "kvd_build_info",
		Help: "Always 1; the labels give the kvd version and the Go version.",
		ConstLabels: prometheus.Labels{"version": release.Version(),
			"goversion": runtime.Version()},
	})

	build.Set(1)
	a.registry.MustRegister(m, build, collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	a.page = page.New(page.Options{Status: m.pageStatus, Key: m.key, History: &m.history,
		Viewer: a.viewer, Logger: log})
	a.server = &http.Server{
		Handler:           a.handler(),
		ReadHeaderTimeout: adminHeaderTimeout,
		IdleTimeout:       time.Minute,
		MaxHeaderBytes:    16 << 10,
	}

	connlimit.ConfigureHTTP(a.server, log)
	a.server.RegisterOnShutdown(a.page.Close)
	return a
}

// listen binds addr and starts serving, unless addr is "off". It waits briefly if addr is in use.
func (a *admin) listen(ctx context.Context, addr string) error {
	if addr == "off" {
		return nil
	}

	err := server.RetryInUse(ctx, func() (err error) {
		a.listener, err = net.Listen("tcp", addr)
		return err
	})
	if err != nil {
		return fmt.Errorf("start the admin listener (--admin): %w", err)
	}

	a.listener = &connlimit.HTTPListener{Listener: a.listener, Pool: a.connections, IsAdmin: true,
		Memory: budget.NewMemory(adminHeaderMemory)}
	// The port accepts both TLS and plain HTTP; see adminlistener.go.
	a.listener = newDualListener(a.listener,
		func() *tls.Config { return a.monitor.node.Load().adminTLS() })
	go func() {
		if err := a.server.Serve(a.listener); !errors.Is(err, http.ErrServerClosed) {
			a.log.Error("admin listener failed", "error", err)
		}
	}()
	return nil
}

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

// serveLive reports that the process is running. It must not depend on anything that a restart
// would not fix.
func serveLive(w http.ResponseWriter, r *http.Request) {
	writeChecks(w, r, []status.Check{{Name: "process", OK: true}})
}

// serveReady reports whether the node is ready for requests. Query parameters select the checks;
// see readysynced.go.
func (a *admin) serveReady(w http.ResponseWriter, r *http.Request) {
	s := a.monitor.node.Load().status()
	checks := a.monitor.synced.checks(r, &s)
	// This route is open to every caller, but Detail can contain paths. Only a caller that has full
	// access to the port anyway receives it.
	if a.needsNoCredentials(r) {
		for i, c := range checks {
			checks[i].Why = cmp.Or(c.Detail, c.Why)
		}
	}
	writeChecks(w, r, checks)
}

// writeChecks responds with 200 if all checks pass and 503 otherwise. With ?verbose it lists every
// check as JSON.
func writeChecks(w http.ResponseWriter, r *http.Request, checks []status.Check) {
	failed := []string{}
	for _, c := range checks {
		if !c.OK {
			failed = append(failed, c.Name+": "+c.Why)
		}
	}

	code := http.StatusOK
	word := "ok"
	if len(failed) > 0 {
		code = http.StatusServiceUnavailable
		word = "not ready"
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

// portAfter returns the default admin address of a member: the port after that of addr, on
// loopback.
func portAfter(addr string) string {
	_, port, _ := net.SplitHostPort(addr)
	n, _ := strconv.Atoi(port) // the address of a bound socket is valid
	return net.JoinHostPort("127.0.0.1", strconv.Itoa(min(n+1, 1<<16-1)))
}
