// Package web is the HTTP front end, for curl and for programs in any language.
//
//	GET|PUT|DELETE /v1/kv/KEY    one value, as raw bytes (key.go)
//	GET|POST       /v1/kv        many pairs, as JSON Lines (lines.go)
//	GET            /             usage, with example commands (page.go)
//
// Depending on the [Options], clients authenticate with a certificate, with a token or not at all.
// A browser on the same machine can reach the listener too, so cross-origin requests are rejected
// (guard.go).
package web

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"time"

	"golang.org/x/net/netutil"

	"kvd/cmd/kvd/door"
	"kvd/replication/client"
)

// Options are what a Door serves, and to whom.
type Options struct {
	Store  door.Store
	Lines  Lines
	Token  string      // whoever asks has to show it; "": nobody has to
	TLS    *tls.Config // nil: plain HTTP. It says who gets in by certificate
	Logger *slog.Logger
}

// Lines is the form of pairs as lines of JSON.
type Lines struct {
	// Pair is what a line says of a key and its values, for package json to encode.
	Pair func(key []byte, v client.Values) any
	// Parse reads a line with one value.
	Parse func(line []byte) (client.Pair, error)
}

// What a client may take. One that is slow or stuck holds a connection and a place among the
// requests no longer than this.
const (
	headerTimeout   = 5 * time.Second
	bodyTimeout     = time.Minute      // for a whole request to arrive
	responseTimeout = 3 * time.Minute  // for that, for what it asks, and for its answer to be taken
	listTimeout     = 30 * time.Second // for the next part of a list to be taken
	idleTimeout     = time.Minute
	slotTimeout     = 5 * time.Second  // until a request that finds no place is refused
	storeTimeout    = 10 * time.Second // for what a request asks, as commands have by default
	bulkTimeout     = time.Minute      // the same, of one that writes many pairs
	maxConnections  = 512
	maxRequests     = 128 // requests under way

	// headerBytes is room for the longest key with each byte as %XX.
	headerBytes = 256 << 10
)

// Door is a server of HTTP. Listen, Start, Shutdown and Close are called in this order.
type Door struct {
	o        Options
	server   *http.Server
	listener net.Listener
	slots    chan struct{} // has one for each request under way
	ctx      context.Context
	cancel   context.CancelFunc
}

// New makes a door that listens nowhere yet.
func New(o Options) *Door {
	d := &Door{o: o, slots: make(chan struct{}, maxRequests)}
	d.ctx, d.cancel = context.WithCancel(context.Background())
	d.server = &http.Server{
		Handler:           d,
		ReadHeaderTimeout: headerTimeout,
		ReadTimeout:       bodyTimeout,
		WriteTimeout:      responseTimeout,
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    headerBytes,
		ErrorLog:          slog.NewLogLogger(o.Logger.Handler(), slog.LevelWarn),
		BaseContext:       func(net.Listener) context.Context { return d.ctx },
	}
	return d
}

// Listen takes the port. Who connects waits until Start.
func (d *Door) Listen(addr string) error {
	l, err := net.Listen("tcp", addr)
	if err != nil {
		return fmt.Errorf("start the HTTP front end: %w", err)
	}
	d.listener = netutil.LimitListener(l, maxConnections)
	if d.o.TLS != nil {
		d.listener = tls.NewListener(d.listener, d.o.TLS)
	}
	return nil
}

// Start serves from now on.
func (d *Door) Start() {
	go func() {
		if err := d.server.Serve(d.listener); err != http.ErrServerClosed {
			d.o.Logger.Error("the HTTP front end stopped accepting connections", "error", err)
		}
	}()
}

// URL is where the door is.
func (d *Door) URL() string {
	if d.o.TLS != nil {
		return "https://" + d.listener.Addr().String()
	}
	return "http://" + d.listener.Addr().String()
}

// Shutdown takes no new requests, and waits for those under way until ctx ends.
func (d *Door) Shutdown(ctx context.Context) error { return d.server.Shutdown(ctx) }

// Close cuts off what is under way. When it returns, nothing asks the store any more.
func (d *Door) Close() error {
	err := d.server.Close()
	d.cancel()
	if d.listener != nil {
		_ = d.listener.Close() // the server has closed it already, if it was started
	}
	for range cap(d.slots) {
		d.slots <- struct{}{}
	}
	return errors.Join(err, d.o.Store.Close())
}

// ServeHTTP answers one request.
func (d *Door) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h := w.Header()
	// What users store is never a document or a script of this origin.
	h.Set("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'; sandbox")
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Cross-Origin-Resource-Policy", "same-origin")
	h.Set("Cache-Control", "no-store")
	err := d.admit(r)
	if err == nil {
		err = d.acquireSlot(r.Context())
	}
	if err != nil {
		fail(w, err)
		return
	}
	defer func() { <-d.slots }()
	if err := d.route(w, r); err != nil {
		fail(w, err)
	}
}

func (d *Door) acquireSlot(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, slotTimeout)
	defer cancel()
	select {
	case d.slots <- struct{}{}:
		return nil
	case <-ctx.Done():
		return client.ErrOverloaded
	}
}
