package web

import (
	"net/http"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
)

const (
	pathOfPage = "/"
	pathOfAll  = "/v1/kv"
	pathOfKey  = "/v1/kv/" // followed by the key
)

// route is an entry of the route table.
type route struct {
	path    string
	methods []string
	// need is checked before the body is read, for the key in the path if there is one. A route
	// without a need is denied. The keys in a query or a body are checked by checkedStore.
	need  frontend.Need
	serve func(h handler, w http.ResponseWriter, r *http.Request) error
}

var readMethods = []string{http.MethodGet, http.MethodHead}

// routes replaces http.ServeMux, which would rewrite keys such as a//b and a/../b.
var routes = []route{
	{pathOfPage, readMethods, frontend.Nothing, handler.servePage},
	{pathOfAll, readMethods, frontend.Read, handler.list},
	{pathOfAll, []string{http.MethodPost}, frontend.Write, handler.putLines},
	{pathOfKey, readMethods, frontend.Read, handler.get},
	{pathOfKey, []string{http.MethodPut}, frontend.Write, handler.put},
	{pathOfKey, []string{http.MethodDelete}, frontend.Write, handler.delete},
}

// handler serves one request. It can reach the data only through a checkedStore.
type handler struct {
	store checkedStore
	lines *Lines
	page  interface{ usage(r *http.Request) string }
	key   []byte // the key in the path
}

// route dispatches a request.
func (d *Server) route(w http.ResponseWriter, r *http.Request, caller *frontend.Caller) error {
	h := handler{store: checkedStore{d.o.Store, caller}, lines: &d.o.Lines, page: d}
	path := r.URL.Path
	if key, isKey := strings.CutPrefix(path, pathOfKey); isKey {
		if key == "" {
			return badRequest("the path has no key: use /v1/kv/KEY, or /v1/kv to list all keys")
		}
		path, h.key = pathOfKey, []byte(key)
	}
	for _, route := range routes {
		if route.path != path || !slices.Contains(route.methods, r.Method) {
			continue
		}
		err := caller.Allow(route.need)
		if err == nil && h.key != nil {
			err = caller.AllowKey(route.need, h.key)
		}
		if err != nil {
			return err
		}
		return route.serve(h, w, r)
	}
	return noRoute(w, path)
}

func noRoute(w http.ResponseWriter, path string) error {
	var methods []string
	for _, route := range routes {
		if route.path == path {
			methods = append(methods, route.methods...)
		}
	}
	if methods == nil {
		return refuse(http.StatusNotFound, "unknown path: use /v1/kv/KEY or /v1/kv, or / for help")
	}
	allowed := strings.Join(methods, ", ")
	w.Header().Set("Allow", allowed)
	return refuse(http.StatusMethodNotAllowed, "method not allowed: use one of %s", allowed)
}
