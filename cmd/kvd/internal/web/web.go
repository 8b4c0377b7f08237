// Package web is the HTTP front end, for curl and for programs in any language.
//
//	GET|PUT|DELETE /v1/kv/KEY         one value, as raw bytes (key.go)
//	DELETE         /v1/kv             a range of keys (deleterange.go)
//	GET|POST       /v1/kv             many pairs, as JSON Lines (listing.go, lines.go)
//	POST           /v1/read           the values of many keys, as JSON Lines (read.go)
//	POST           /v1/txn            a transaction, as JSON (txn.go)
//	POST           /v1/counter/KEY    an atomic addition (txn.go)
//	GET            /v1/changes        a change feed, as JSON Lines or events (changes.go)
//	GET            /v1/openapi.json   the OpenAPI description (page.go)
//	GET            /                  usage, with example commands (page.go)
//
// Depending on the [Options], clients authenticate with a certificate, with a token or not at all
// (login.go). Each route declares the right that it needs (route.go), and every access to the store
// is checked (store.go). A browser on the same machine can reach the listener too, so cross-origin
// requests are rejected (guard.go). Bodies and responses are drawn from the node's memory budget
// (memory.go).
//
// # Request details
//
//   - A body is stored unchanged, so a Content-Encoding is rejected with 415.
//   - A path such as a/../b is a valid key, but curl normalizes it without --path-as-is.
//   - If prefix=a+b matches no key as "a b", but a key begins with "a+b", the plus sign was
//     probably left unencoded by mistake. The response is then 400 instead of an empty list.
//   - A cursor is not valid across the conversion of a standalone node to a cluster.
//   - If a key occurs on several lines of a POST, the last line wins.
//   - A counter keeps its expiry time unless the request has a ttl.
//   - A transaction gets 413 if it is too large, and 501 without a linearizable bucket. Unknown
//     and repeated fields are errors. Versions and revisions are strings, because many JSON parsers
//     round large integers.
//   - If-Match can carry only one causal context, and a context in If-None-Match never causes 304.
//   - In ETags, the prefix W/ and the suffixes -gzip, -deflate and -zstd are ignored, because
//     proxies add them. The suffix -br is ignored only after a version, because a causal context
//     can itself end in -br.
package web

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/abandon"
	"kvd/cmd/kvd/internal/connlimit"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
	"kvd/replication/client"
)

// Options configure the HTTP front end.
type Options struct {
	Store  frontend.Store
	Lines  Lines
	Auth   frontend.Auth
	Token  string      // shared secret required from clients while users are disabled, unless empty
	TLS    *tls.Config // nil for plain HTTP; may require client certificates
	Logger *slog.Logger
	Pauses *abandon.Detector // detects requests abandoned in a process pause; may be nil

	// The node shares these among all its ports. Nil means no limit.
	Memory      *budget.Memory
	Connections *connlimit.Pool
}

// Lines converts JSON Lines to pairs.
type Lines struct {
	// Parse reads a line with one value.
	Parse func(line []byte) (client.Pair, error)
}

// Limits that keep slow or stuck clients from holding connections and memory.
const (
	headerTimeout   = 5 * time.Second
	bodyTimeout     = time.Minute      // to receive a whole request
	responseTimeout = 3 * time.Minute  // to receive, execute and respond to a request
	listTimeout     = 30 * time.Second // to send each part of a list
	idleTimeout     = time.Minute
	storeTimeout    = 10 * time.Second // for a store request; the default of the CLI
	bulkTimeout     = time.Minute      // for a store request that writes many pairs
	maxDelayed      = 64               // failed logins that wait for their refusal

	// headerBytes fits the longest key with every byte percent-encoded.
	headerBytes = 256 << 10
)

// Server is the HTTP server. Listen, Start, Shutdown and Close must be called in this order.
type Server struct {
	o        Options
	server   *http.Server
	listener net.Listener
	running  sync.RWMutex // held for reading by each request, and for writing once Close is called
	delayed  atomic.Int32 // see maxDelayed
	watchers *watchers
	ctx      context.Context
	cancel   context.CancelFunc
}

// New returns a server that is not listening yet.
func New(o Options) *Server {
	d := &Server{o: o, watchers: newWatchers(o.Connections)}
	d.ctx, d.cancel = context.WithCancel(context.Background())
	d.server = &http.Server{
		Handler:           d,
		ReadHeaderTimeout: headerTimeout,
		ReadTimeout:       bodyTimeout,
		WriteTimeout:      responseTimeout,
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    headerBytes,
		BaseContext:       func(net.Listener) context.Context { return d.ctx },
		ConnContext: func(ctx context.Context, conn net.Conn) context.Context {
			return abandon.WithConn(withLastLogin(ctx, conn), conn)
		},
	}
	connlimit.ConfigureHTTP(d.server, o.Logger)
	return d
}

// Listen binds the port. Clients that connect wait until Start.
func (d *Server) Listen(addr string) error {
	l, err := net.Listen("tcp", addr)
	if err != nil {
		return fmt.Errorf("start the HTTP front end: %w", err)
	}
	d.listener = &connlimit.HTTPListener{Listener: d.o.Pauses.WatchAll(l, d.o.Memory),
		Pool: d.o.Connections, Memory: d.o.Memory, TLS: d.o.TLS}
	if d.o.TLS != nil {
		d.listener = tls.NewListener(d.listener, d.o.TLS)
	}
	return nil
}

// Start begins serving in the background.
func (d *Server) Start() {
	go func() {
		if err := d.server.Serve(d.listener); err != http.ErrServerClosed {
			d.o.Logger.Error("the HTTP front end stopped accepting connections", "error", err)
		}
	}()
}

// URL returns the base URL of the server.
func (d *Server) URL() string {
	if d.o.TLS != nil {
		return "https://" + d.listener.Addr().String()
	}
	return "http://" + d.listener.Addr().String()
}

// Shutdown stops accepting requests, ends those that wait for changes, and waits for the others
// until ctx is done.
func (d *Server) Shutdown(ctx context.Context) error {
	d.watchers.drain()
	return d.server.Shutdown(ctx)
}

// Close aborts running requests, waits for them to end, and closes the store.
func (d *Server) Close() error {
	err := d.server.Close()
	d.cancel()
	if d.listener != nil {
		_ = d.listener.Close() // the server has closed it already, if it was started
	}
	d.running.Lock()
	return errors.Join(err, d.o.Store.Close())
}

// commonHeaders keep browsers from treating stored values as documents or scripts of this origin.
// All responses share the slices, so a handler may replace one but must not modify it.
var commonHeaders = http.Header{
	"Content-Security-Policy":      {"default-src 'none'; style-src 'unsafe-inline'; sandbox"},
	"X-Content-Type-Options":       {"nosniff"},
	"Cross-Origin-Resource-Policy": {"same-origin"},
	"Cache-Control":                {"no-store"},
}

// ServeHTTP serves one request.
func (d *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	maps.Copy(w.Header(), commonHeaders)
	if err := d.serve(w, r); err != nil {
		d.o.Auth.Guard.CountDenied("http", err)
		fail(w, d.challenge(w, err))
	}
}

func (d *Server) serve(w http.ResponseWriter, r *http.Request) error {
	if err := d.admit(r); err != nil {
		return err
	}

	caller, err := d.authenticate(w, r)
	if err != nil {
		return err
	}
	if !d.running.TryRLock() {
		return client.ErrClosed
	}
	defer d.running.RUnlock()

	// At the connection limit, the node closes idle connections to admit new ones; see package
	// connlimit. The connection of an authenticated client is exempt while it has a request. If it
	// has been closed already, the request must not be executed.
	slot, evict := connlimit.SlotOf(r)
	if caller.IsAuthenticated() {
		if !slot.Set(connlimit.InUse) {
			return client.ErrOverloaded
		}
		defer slot.Set(connlimit.KeepAlive)
	}

	// The request draws on the node's memory budget through an account. The function evict lets the
	// budget close the connection to reclaim that memory; see package budget.
	account := d.o.Memory.NewAccount(evict)
	defer account.Close()

	account.SetUser(caller.Name())
	r = r.WithContext(budget.WithLease(r.Context(), account.NewLease()))
	return d.route(&evictableWriter{ResponseWriter: w, account: account}, r, caller, account)
}
