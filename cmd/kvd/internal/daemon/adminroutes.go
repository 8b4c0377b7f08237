package daemon

import (
	"net/http"
	"net/http/pprof"

	"github.com/prometheus/client_golang/prometheus/promhttp"

	"kvd/cmd/kvd/page"
)

// adminRule says which callers may use a route of the admin port.
type adminRule int

const (
	forAdministrators adminRule = iota // the zero value is the strictest rule
	forUsers
	// forEveryone routes must reveal no keys, paths or secrets.
	forEveryone
)

// adminRoute is one route of the admin port.
type adminRoute struct {
	pattern string // as for http.ServeMux
	rule    adminRule
	serve   http.HandlerFunc
}

// routes lists everything that the admin port serves.
func (a *admin) routes() []adminRoute {
	metrics := promhttp.HandlerFor(a.registry, promhttp.HandlerOpts{})
	all := []adminRoute{
		{"GET /livez", forEveryone, serveLive},
		{"GET /healthz", forEveryone, serveLive},
		{"GET /health", forEveryone, serveLive},
		{"GET /readyz", forEveryone, a.monitor.serveReady},
		{"GET /metrics", forEveryone, metrics.ServeHTTP},
		{"/debug/pprof/", forAdministrators, page.Guard(pprof.Index)},
		{"/debug/pprof/cmdline", forAdministrators, page.Guard(pprof.Cmdline)},
		{"/debug/pprof/profile", forAdministrators, page.Guard(pprof.Profile)},
		{"/debug/pprof/symbol", forAdministrators, page.Guard(pprof.Symbol)},
		{"/debug/pprof/trace", forAdministrators, page.Guard(pprof.Trace)},
	}
	for pattern, serve := range a.page.Routes() {
		all = append(all, adminRoute{pattern, forUsers, serve})
	}
	return all
}

// handler serves each route to the callers that its rule admits.
func (a *admin) handler() http.Handler {
	mux := http.NewServeMux()
	for _, route := range a.routes() {
		mux.HandleFunc(route.pattern, func(w http.ResponseWriter, r *http.Request) {
			if route.rule != forEveryone && !a.isOpenToNetwork && !page.IsFromLoopback(r) {
				http.Error(w, "other machines may use only /livez, /readyz and /metrics; forward "+
					"the port, for example with ssh -L", http.StatusForbidden)
				return
			}
			route.serve(w, r)
		})
	}
	return mux
}
