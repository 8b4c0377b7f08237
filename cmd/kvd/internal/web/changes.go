package web

import (
	"bufio"
	"cmp"
	"context"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/connlimit"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/lsm/budget"
	"kvd/replication/client"
)

const (
	eventsType = "text/event-stream"
	maxWait    = time.Minute
	// maxWatchers limits the event streams and the requests that wait for changes.
	maxWatchers = 1024
	// eventBufferBytes is small enough to be part of the fixed cost of a connection.
	eventBufferBytes = 4 << 10
)

// watchers bounds the requests that follow a change feed, and ends them at shutdown.
type watchers struct {
	slots    chan struct{} // semaphore
	draining context.Context
	drain    context.CancelFunc
}

// newWatchers leaves at least half of the node's connections to other requests.
func newWatchers(connections *connlimit.Pool) *watchers {
	limit := maxWatchers
	if connections != nil {
		limit = min(limit, connections.Metrics().Limit/2)
	}
	ws := &watchers{slots: make(chan struct{}, limit)}
	ws.draining, ws.drain = context.WithCancel(context.Background())
	return ws
}

// run calls watch with a context that also ends at shutdown, unless there are too many watchers.
func (ws *watchers) run(ctx context.Context, watch func(context.Context) error) error {
	select {
	case ws.slots <- struct{}{}:
		defer func() { <-ws.slots }()
	default:
		return refuse(http.StatusServiceUnavailable, "the node has reached its limit of %d HTTP "+
			"watchers; retry later, or use another node", cap(ws.slots))
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(ws.draining, cancel)()
	err := watch(ctx)
	if err != nil && ws.draining.Err() != nil {
		return client.ErrDraining
	}
	return err
}

// feedQuery holds the parameters of a request for changes.
type feedQuery struct {
	prefix, cursor []byte
	wait           time.Duration
	isStream       bool
}

func feedQueryOf(q url.Values, header http.Header) (f feedQuery, err error) {
	f.prefix = []byte(q.Get("prefix"))
	f.isStream, err = switchOf(q, "stream")
	if err != nil {
		return f, err
	}

	if !q.Has("stream") {
		f.isStream = strings.Contains(header.Get("Accept"), eventsType)
	}

	// An EventSource reconnects to its original URL, so the header is the later position.
	cursor := cmp.Or(header.Get("Last-Event-ID"), q.Get("cursor"))
	f.cursor, err = jsonform.ParseCursor(cursor)
	if err != nil {
		return f, badRequest("the cursor is corrupt; omit it to start again with all keys")
	}

	wait := q.Get("wait")
	if d, err := time.ParseDuration(wait); !q.Has("wait") || (err == nil && d == 0) {
		return f, nil
	}
	if f.isStream {
		return f, badRequest("wait does not apply to an event stream, which has no end")
	}

	f.wait, err = frontend.ParseLifetime(wait)
	if err != nil || f.wait > maxWait {
		return f, badRequest("wait=%s: must be a duration from 0s to %.0fs", wait,
			maxWait.Seconds())
	}
	return f, nil
}

// changes serves a change feed: the keys with a prefix that have changed since a cursor. It
// responds with one batch of changes, or with an event stream of all batches. Each batch ends with
// the cursor for the next.
func (h handler) changes(w http.ResponseWriter, r *http.Request) error {
	q, err := h.parameters(r)
	if err != nil {
		return err
	}

	f, err := feedQueryOf(q, r.Header)
	switch {
	case err != nil:
		return err
	case f.isStream:
		return h.streamChanges(w, r, f)
	case f.wait == 0:
		return h.sendBatch(r.Context(), w, f)
	}

	return h.watchers.run(r.Context(), func(ctx context.Context) error {
		return h.sendBatch(ctx, w, f)
	})
}

func (h handler) sendBatch(ctx context.Context, w http.ResponseWriter, f feedQuery) error {
	batch, err := h.store.nextChanges(ctx, f)
	if err != nil {
		return err
	}
	if err := h.account.Reserve(ctx, streamBytes); err != nil {
		return err
	}

	end := jsonform.MakeBatchEndJSON(&batch)
	end.Reset = batch.Reset
	respondStream(w, http.StatusOK, linesType, nil, func(out *jsonform.JSONWriter) error {
		for i := range batch.Keys {
			_ = out.Change(&batch.Keys[i]) // the next call returns the same error
		}
		return out.Object(end)
	})
	return nil
}

// streamChanges sends server-sent events until the client disconnects or the watch fails.
func (h handler) streamChanges(w http.ResponseWriter, r *http.Request, f feedQuery) error {
	s := eventStream{account: h.account, draining: h.watchers.draining,
		to: listWriter{w: w, control: http.NewResponseController(w)}}
	_, s.disconnect = connlimit.SlotOf(r)
	s.out = bufio.NewWriterSize(&s.to, eventBufferBytes)

	err := h.watchers.run(r.Context(), func(ctx context.Context) error {
		return h.store.watch(ctx, f, func(batch client.Changes) error {
			defer budget.LeaseOf(ctx).Release() // a stream holds no memory while it waits
			return s.send(&batch)
		})
	})

	if !s.to.begun { // nothing has been sent, so the error can still have its own status
		return err
	}

	h.store.caller.CountDenied(err)
	s.fail(err)
	return nil
}

// eventStream writes batches as server-sent events. The data of an event is one line of the output
// of "kvd watch -o json". An idle watch has an empty batch twice a minute, which is the heartbeat.
type eventStream struct {
	account    *budget.Account
	draining   context.Context
	disconnect func() // may be nil
	to         listWriter
	out        *bufio.Writer // to s.to; its errors are sticky, so Flush reports them
}

// send writes a batch. Only its last event has an ID, which is the cursor. A client that reconnects
// in the middle of a batch thus resumes from the previous cursor, and receives the whole batch
// again, including its reset; see client.Changes.
func (s *eventStream) send(batch *client.Changes) error {
	if !s.to.begun {
		s.to.w.Header().Set("Content-Type", eventsType)
		s.to.w.Header().Set("X-Accel-Buffering", "no") // for nginx
	}
	if s.disconnect != nil { // a client that does not read must not delay a shutdown
		defer context.AfterFunc(s.draining, s.disconnect)()
	}

	lines := jsonform.NewJSONWriter(s.out)
	if len(batch.Reset) > 0 {
		s.event(func() error { return lines.Object(jsonform.ResetJSON{Reset: batch.Reset}) })
	}
	for i := range batch.Keys {
		s.event(func() error { return lines.Change(&batch.Keys[i]) })
	}

	end := jsonform.MakeBatchEndJSON(batch)
	_, _ = io.WriteString(s.out, "id: "+end.Cursor+"\n")
	s.event(func() error { return lines.Object(end) })
	if err := s.out.Flush(); err != nil {
		return err
	}

	// A node that is short of memory may evict a client that keeps it waiting here.
	defer s.account.AwaitClient().Resume()

	if err := s.to.control.Flush(); err != nil {
		return err
	}
	return s.to.control.SetWriteDeadline(time.Time{}) // the wait for the next batch has no limit
}

func (s *eventStream) event(writeLine func() error) {
	_, _ = io.WriteString(s.out, "data: ")
	_ = writeLine()
	_ = s.out.WriteByte('\n')
}

// fail writes the last event of a stream. A client that does not read it at once does not receive
// it.
func (s *eventStream) fail(err error) {
	s.event(func() error { return lineEncoder(s.out).Encode(failureOf(err)) })
	_ = s.out.Flush()
	_ = s.to.control.SetWriteDeadline(time.Now().Add(time.Second))
}
