package daemon

import (
	"bytes"
	"net/http"
	"net/http/pprof"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"

	"kvd/cmd/kvd/internal/connlimit"
)

// adminRule says which callers may use a route of the admin port. While authentication is disabled,
// every local caller counts as an administrator.
type adminRule int

const (
	forAdministrators adminRule = iota // the zero value is the strictest rule
	forUsers
	// forEveryone routes must reveal no keys or secrets, and paths only if needsNoCredentials.
	forEveryone
)

// commandLinePath is the only profile that contains the node's paths and URLs.
const commandLinePath = "/debug/pprof/cmdline"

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
		{"GET /readyz", forEveryone, a.serveReady},
		{"GET /metrics", forEveryone, fewAtOnce(metrics)},
		{"/debug/pprof/", forAdministrators, paced(pprof.Index)},
		{commandLinePath, forAdministrators, pprof.Cmdline},
		{"/debug/pprof/profile", forAdministrators, pprof.Profile},
		{"/debug/pprof/symbol", forAdministrators, pprof.Symbol},
		{"/debug/pprof/trace", forAdministrators, pprof.Trace},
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
		mux.HandleFunc(route.pattern, a.guarded(route))
	}
	return mux
}

// fewAtOnce runs at most four calls of h at a time, which bounds the memory of a handler whose
// responses take about a megabyte to produce. It buffers each response and sends it afterwards, so
// that a slow client delays no other.
func fewAtOnce(h http.Handler) http.HandlerFunc {
	running := make(chan struct{}, 4)
	produce := func(w http.ResponseWriter, r *http.Request) {
		slot, _ := connlimit.SlotOf(r)
		// The node never closes a connection in the state InUse to admit another one. That
		// protection ends before the response is sent, which a client could delay.
		slot.Set(connlimit.InUse) // no client can prolong this wait
		defer slot.Set(connlimit.Anonymous)
		running <- struct{}{}
		defer func() { <-running }()
		h.ServeHTTP(w, r)
	}
	return func(w http.ResponseWriter, r *http.Request) {
		response := &bufferedResponse{ResponseWriter: w}
		produce(response, r)
		_, _ = response.body.WriteTo(w) // a client that has disconnected needs no response
	}
}

// profileInterval is the shortest time between the starts of two profiles. A profile takes many
// milliseconds and may stop all goroutines, so a stream of them would starve the node's requests.
const profileInterval = 200 * time.Millisecond

// paced delays calls of serve so that they begin at least profileInterval apart.
func paced(serve http.HandlerFunc) http.HandlerFunc {
	turn := make(chan struct{}, 1)
	return func(w http.ResponseWriter, r *http.Request) {
		turn <- struct{}{} // the connection limit bounds this wait
		time.AfterFunc(profileInterval, func() { <-turn })
		serve(w, r)
	}
}

type bufferedResponse struct {
	http.ResponseWriter
	body bytes.Buffer
}

func (r *bufferedResponse) Write(p []byte) (int, error) { return r.body.Write(p) }
