// Package page serves the read-only web page of a node, which shows the ring, request rates,
// latencies and storage statistics.
//
//	GET /             the page, which works without JavaScript
//	GET /?key=KEY     the page with the values and replicas of one key
//	GET /live         a stream of server-sent events that keeps an open page up to date
//
// The caller supplies the node's status and records request counts in a [History]. [Guard] rejects
// requests from web pages of other origins.
package page

import (
	"bytes"
	"context"
	"embed"
	"encoding/json"
	"html/template"
	"io"
	"log/slog"
	"net/http"
	"sync"
	"time"

	"kvd/cmd/kvd/internal/status"
)

//go:embed page.html page.css page.js icon.svg
var files embed.FS

var templates = template.Must(template.ParseFS(files, "page.html"))

// Options provide the data that a Page shows.
type Options struct {
	Status  func(ctx context.Context) status.Node       // never called concurrently
	Key     func(ctx context.Context, typed string) Key // looks up a key entered in the form
	History *History
	Logger  *slog.Logger
	// Viewer returns what the sender of r may see, or false if that is nothing. It is called again
	// for each live update, so that a revocation reaches open pages.
	Viewer func(r *http.Request) (Viewer, bool)
}

// Viewer describes the rights of the person who looks at the page.
type Viewer struct {
	// MayRead reports whether the name of a key may be shown. If it is nil, the page shows no keys
	// and has no lookup form.
	MayRead func(key []byte) bool
	// IsRedacted hides the text that can contain paths and URLs.
	IsRedacted bool
}

// Page serves the web page.
type Page struct {
	o       Options
	pause   time.Duration // interval between live updates
	streams chan struct{} // semaphore with one token per live stream
	ctx     context.Context
	cancel  context.CancelFunc

	mu        sync.Mutex
	state     status.Node // cached for all browsers
	refreshed time.Time
}

const (
	// maxStreams limits the live streams, and so the cost of pages that are left open.
	maxStreams = 32
	// stateTimeout limits Options.Status, which may wait for other nodes.
	stateTimeout = 500 * time.Millisecond
)

// New returns a Page. Routes returns its handlers.
func New(o Options) *Page {
	p := &Page{o: o, pause: 2 * time.Second, streams: make(chan struct{}, maxStreams)}
	p.ctx, p.cancel = context.WithCancel(context.Background())
	return p
}

// Close ends all live streams.
func (p *Page) Close() { p.cancel() }

// Routes returns the page's handlers by their http.ServeMux patterns.
func (p *Page) Routes() map[string]http.HandlerFunc {
	routes := map[string]http.HandlerFunc{
		"GET /{$}":  confined(p.serve),
		"GET /live": confined(p.serveLive),
	}
	for _, name := range []string{"page.css", "page.js", "icon.svg"} {
		routes["GET /"+name] = confined(func(w http.ResponseWriter, r *http.Request) {
			http.ServeFileFS(w, r, files, name)
		})
	}
	return routes
}

// currentState returns the state of the node. It is cached briefly, so that concurrent viewers
// share one call of Options.Status.
func (p *Page) currentState() status.Node {
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Since(p.refreshed) >= p.pause/2 {
		ctx, cancel := context.WithTimeout(p.ctx, stateTimeout)
		defer cancel()
		p.state = p.o.Status(ctx)
		p.refreshed = time.Now()
	}
	return p.state
}

// view returns what the sender of r may see, or nil if that is nothing.
func (p *Page) view(r *http.Request) *view {
	s := p.currentState() // first, so that the rights are at least as recent as the state
	viewer, ok := p.o.Viewer(r)
	if !ok {
		return nil
	}
	v := makeView(&s, p.o.History, time.Now())
	if viewer.MayRead != nil {
		v.Keys = noteKeys(s.Keys, viewer.MayRead)
		v.Key = new(keyView)
	}
	if viewer.IsRedacted {
		v.redact()
	}
	return v
}

func (p *Page) serve(w http.ResponseWriter, r *http.Request) {
	var out bytes.Buffer
	v := p.view(r)
	if v == nil {
		http.Error(w, "your access has changed; reload the page", http.StatusForbidden)
		return
	}

	if typed := r.URL.Query().Get("key"); typed != "" && v.Key != nil {
		v.Key = p.explain(r.Context(), typed)
	}

	if err := templates.ExecuteTemplate(&out, "page.html", v); err != nil {
		p.o.Logger.Error("cannot render the web page", "error", err)
		http.Error(w, "cannot render the page; see the node's log", http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	_, _ = out.WriteTo(w) // a client that has disconnected needs no response
}

// keepAlivePolls is the number of intervals after which an update is sent even if nothing changed.
const keepAlivePolls = 8

// serveLive streams the body of the page as server-sent events whenever it changes.
func (p *Page) serveLive(w http.ResponseWriter, r *http.Request) {
	select {
	case p.streams <- struct{}{}:
		defer func() { <-p.streams }()
	default:
		http.Error(w, "too many browser tabs are receiving live updates from this node",
			http.StatusServiceUnavailable)
		return
	}

	w.Header().Set("Content-Type", "text/event-stream")
	out := http.NewResponseController(w)
	var sent []byte
	for polls := 0; ; polls++ {
		var main bytes.Buffer
		v := p.view(r)
		if v == nil {
			return
		}
		if err := templates.ExecuteTemplate(&main, "live", v); err != nil {
			p.o.Logger.Error("cannot render the web page", "error", err)
			return
		}

		if polls%keepAlivePolls == 0 || !bytes.Equal(main.Bytes(), sent) {
			sent = main.Bytes()
			if writeEvent(w, string(sent)) != nil || out.Flush() != nil {
				return // the browser has disconnected
			}
		}

		select {
		case <-r.Context().Done():
			return
		case <-p.ctx.Done():
			return
		case <-time.After(p.pause):
		}
	}
}

// writeEvent sends text as one event. It is encoded as JSON to fit on a single line.
func writeEvent(w io.Writer, text string) error {
	event := bytes.NewBufferString("data: ")
	e := json.NewEncoder(event)
	e.SetEscapeHTML(false)
	_ = e.Encode(text) // encoding a string cannot fail
	event.WriteByte('\n')
	_, err := event.WriteTo(w)
	return err
}
