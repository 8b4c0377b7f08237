package web

import (
	"context"
	"mime"
	"net/http"
	"strings"
	"unicode/utf8"

	"kvd/lsm/kv"
	"kvd/replication/client"
)

const (
	pathOfAll = "/v1/kv"
	pathOfKey = "/v1/kv/"
)

// route dispatches a request. It avoids http.ServeMux, which would rewrite keys such as a//b and
// a/../b.
func (d *Server) route(w http.ResponseWriter, r *http.Request) error {
	key, isKey := strings.CutPrefix(r.URL.Path, pathOfKey)
	switch {
	case r.URL.Path == "/" && isRead(r):
		return d.servePage(w, r)
	case r.URL.Path == "/":
		return wrongMethod(w, "GET, HEAD")
	case r.URL.Path == pathOfAll && isRead(r):
		return d.list(w, r)
	case r.URL.Path == pathOfAll && r.Method == http.MethodPost:
		return d.putLines(w, r)
	case r.URL.Path == pathOfAll:
		return wrongMethod(w, "GET, HEAD, POST")
	case !isKey:
		return refuse(http.StatusNotFound, "unknown path: use /v1/kv/KEY or /v1/kv, or / for help")
	case key == "":
		return badRequest("the path has no key: use /v1/kv/KEY, or /v1/kv to list all keys")
	case isRead(r):
		return d.get(w, r, []byte(key))
	case r.Method == http.MethodPut:
		return d.put(w, r, []byte(key))
	case r.Method == http.MethodDelete:
		return d.delete(w, r, []byte(key))
	}
	return wrongMethod(w, "GET, HEAD, PUT, DELETE")
}

func isRead(r *http.Request) bool {
	return r.Method == http.MethodGet || r.Method == http.MethodHead
}

func wrongMethod(w http.ResponseWriter, allowed string) error {
	w.Header().Set("Allow", allowed)
	return refuse(http.StatusMethodNotAllowed, "method not allowed: use one of %s", allowed)
}

// get responds with the value of a key, or with all its siblings.
func (d *Server) get(w http.ResponseWriter, r *http.Request, key []byte) error {
	q, err := parameters(r, "r")
	if err != nil {
		return err
	}
	level, err := levelOf(q, "r")
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(r.Context(), storeTimeout)
	defer cancel()
	v, err := d.o.Store.Get(ctx, key, client.ReadOptions{Level: level})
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
		w.WriteHeader(http.StatusNotModified)
	case len(v.All) == 1:
		respond(w, http.StatusOK, typeOf(v.All[0]), v.All[0])
	default:
		respondJSON(w, http.StatusMultipleChoices, d.o.Lines.Pair(key, v))
	}
	return nil
}

func (d *Server) put(w http.ResponseWriter, r *http.Request, key []byte) error {
	o, err := writeOptions(r)
	if err != nil {
		return err
	}
	m, err := matchOf(r)
	if err != nil {
		return err
	}
	kind, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
	if kind == "multipart/form-data" {
		return refuse(http.StatusUnsupportedMediaType, "multipart forms are not supported: send "+
			"the value as the request body (with curl, use -T FILE instead of -F)")
	}
	value, err := readBody(w, r, kv.MaxValueBytes)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(r.Context(), storeTimeout)
	defer cancel()
	if m.isCondition {
		return written(w)(m.apply(func(when client.Condition) (client.Written, error) {
			return d.o.Store.PutIf(ctx, key, value, when, o)
		}))
	}
	o.Context = m.context
	return written(w)(d.o.Store.Put(ctx, key, value, o))
}

func (d *Server) delete(w http.ResponseWriter, r *http.Request, key []byte) error {
	o, err := writeOptions(r)
	if err != nil {
		return err
	}
	m, err := matchOf(r)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(r.Context(), storeTimeout)
	defer cancel()
	if m.isCondition {
		return written(w)(m.apply(func(when client.Condition) (client.Written, error) {
			return client.Written{}, d.o.Store.DeleteIf(ctx, key, when)
		}))
	}
	o.Context = m.context
	return written(w)(d.o.Store.Delete(ctx, key, o))
}

func written(w http.ResponseWriter) func(client.Written, error) error {
	return func(done client.Written, err error) error {
		if err == nil {
			setETag(w, tagOf(done.Context, done.Version))
			w.WriteHeader(http.StatusNoContent)
		}
		return err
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
