package web

import (
	"context"
	"mime"
	"net/http"
	"strings"
	"unicode/utf8"

	"kvd/cmd/kvd/internal/jsonform"
	"kvd/lsm/kv"
	"kvd/replication/client"
)

// get responds with the value of a key, or with all its siblings.
func (h handler) get(w http.ResponseWriter, r *http.Request) error {
	q, err := h.parameters(r)
	if err != nil {
		return err
	}

	o, err := quorumOf(q, "r")
	if err != nil {
		return err
	}

	v, err := h.store.get(r.Context(), h.key, o)
	if err != nil {
		return err
	}

	tag := tagOf(v.Context, v.Version)
	setETag(w, tag)
	switch {
	case len(v.All) == 0:
		return refuse(http.StatusNotFound, "key not found")
	case r.Header["If-Match"] != nil && !isListed(r, "If-Match", tag):
		return refuse(http.StatusPreconditionFailed, "If-Match does not list the ETag of the key")
	case v.Version > 0 && isListed(r, "If-None-Match", tag), isListed(r, "If-None-Match", ""):
		// The ETag is a version in a linearizable bucket, and otherwise a causal context; see
		// etag.go. A causal context in If-None-Match never causes 304; only a version or * does.
		// An empty tag matches only *.
		w.WriteHeader(http.StatusNotModified)
	case len(v.All) == 1:
		respond(w, http.StatusOK, typeOf(v.All[0]), v.All[0])
	default:
		respondStream(w, http.StatusMultipleChoices, jsonType, nil,
			func(out *jsonform.JSONWriter) error { return out.Values(h.key, v) })
	}

	return nil
}

// put stores the request body as the value of a key. etag.go explains its conditional headers.
func (h handler) put(w http.ResponseWriter, r *http.Request) error {
	o, err := h.writeOptions(r)
	if err != nil {
		return err
	}

	m, err := matchOf(r)
	if err != nil {
		return err
	}
	if isMultipart(r) {
		return refuse(http.StatusUnsupportedMediaType, "multipart forms are not supported: send "+
			"the value as the request body (with curl, use -T FILE instead of -F)")
	}

	value, err := h.readBody(w, r, kv.MaxValueBytes)
	if err != nil {
		return err
	}

	ctx, cancel := writeContext(r, m)
	defer cancel()

	if m.isCondition {
		putIf := func(when client.Condition, idempotencyKey string) (client.Written, error) {
			o.IdempotencyKey = idempotencyKey
			return h.store.putIf(ctx, h.key, value, when, o)
		}
		return written(w)(m.apply(idempotencyKeyOf(r), putIf))
	}
	o.Context = m.context
	o.IdempotencyKey = idempotencyKeyOf(r)
	return h.writtenWithContext(ctx, w, m, value)(h.store.put(ctx, h.key, value, o))
}

func isMultipart(r *http.Request) bool {
	header := r.Header.Get("Content-Type")
	if !strings.Contains(strings.ToLower(header), "multipart") {
		return false // without the allocations of the parser
	}
	kind, _, _ := mime.ParseMediaType(header)
	return kind == "multipart/form-data"
}

func (h handler) delete(w http.ResponseWriter, r *http.Request) error {
	o, err := h.writeOptions(r)
	if err != nil {
		return err
	}

	m, err := matchOf(r)
	if err != nil {
		return err
	}

	ctx, cancel := writeContext(r, m)
	defer cancel()

	if m.isCondition {
		deleteIf := func(when client.Condition, idempotencyKey string) (client.Written, error) {
			return client.Written{}, h.store.deleteIf(ctx, h.key, when, idempotencyKey)
		}
		return written(w)(m.apply(idempotencyKeyOf(r), deleteIf))
	}
	o.Context = m.context
	o.IdempotencyKey = idempotencyKeyOf(r)
	return h.writtenWithContext(ctx, w, m)(h.store.delete(ctx, h.key, o))
}

// writeContext limits the total time of a write that may take several requests to the store. For a
// single request, the store applies the same limit by default, which saves a timer.
func writeContext(r *http.Request, m match) (context.Context, context.CancelFunc) {
	if m.isCondition || idempotencyKeyOf(r) != "" {
		return context.WithTimeout(r.Context(), storeTimeout)
	}
	return r.Context(), func() {}
}

// written returns a function that takes the results of a write, and responds with its ETag if it
// has succeeded.
func written(w http.ResponseWriter) func(client.Written, error) error {
	return func(done client.Written, err error) error {
		if err == nil {
			setETag(w, tagOf(done.Context, done.Version))
			w.WriteHeader(http.StatusNoContent)
		}
		return err
	}
}

// writtenWithContext is [written] for a write whose If-Match may hold a causal context. The ETag is
// then the context for the client's next write; see frontend.NextContext. The parameter own holds
// the value of a put, and is empty for a delete.
func (h handler) writtenWithContext(ctx context.Context, w http.ResponseWriter, m match,
	own ...[]byte) func(client.Written, error) error {
	return func(done client.Written, err error) error {
		if err != nil {
			return err
		}
		next, mayHaveSiblings := h.store.nextContext(ctx, h.key, m.context, done, own...)
		if mayHaveSiblings {
			w.Header().Set("Unread-Siblings", "true")
		}
		done.Context = next
		return written(w)(done, nil)
	}
}

// typeOf returns the content type of a value. It is never one that a browser renders as a page or
// executes.
func typeOf(value []byte) string {
	if utf8.Valid(value) {
		return "text/plain; charset=utf-8"
	}
	return "application/octet-stream"
}
