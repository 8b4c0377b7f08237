package web

import (
	"net/http"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
)

const (
	pathOfPage    = "/"
	pathOfAll     = "/v1/kv"
	pathOfKey     = "/v1/kv/"      // followed by the key
	pathOfCounter = "/v1/counter/" // likewise
	pathOfRead    = "/v1/read"
	pathOfTxn     = "/v1/txn"
	pathOfChanges = "/v1/changes"
	pathOfOpenAPI = "/v1/openapi.json"
)

// route is an entry of the route table.
type route struct {
	path    string
	methods []string
	// need is the permission that the caller must have. frontend.Nothing admits every caller, and
	// frontend.User every authenticated one. The zero value denies all, so that a route cannot
	// become public by omission. need is checked before the body is read, for the key in the path
	// if there is one. The keys in a query or a body are checked by checkedStore.
	need  frontend.Need
	serve func(h handler, w http.ResponseWriter, r *http.Request) error
	// parameters are the names that the query may have. openapi.json must list the same ones.
	parameters []string
}

var (
	readMethods     = []string{http.MethodGet, http.MethodHead}
	post            = []string{http.MethodPost}
	writeParameters = []string{"w", "ttl", "sloppy"}
)

// routes replaces http.ServeMux, which would rewrite keys such as a//b and a/../b.
var routes = []route{
	{pathOfPage, readMethods, frontend.Nothing, handler.servePage, nil},
	{pathOfOpenAPI, readMethods, frontend.Nothing, handler.serveOpenAPI, nil},
	{pathOfAll, readMethods, frontend.Read, handler.list,
		[]string{"prefix", "from", "to", "reverse", "limit", "r", "cursor", "keys_only", "sloppy"}},
	{pathOfAll, []string{http.MethodDelete}, frontend.ReadWrite, handler.deleteRange,
		[]string{"prefix", "from", "to", "all", "w", "dry_run", "sloppy"}},
	{pathOfAll, post, frontend.Write, handler.putLines, writeParameters},
	{pathOfKey, readMethods, frontend.Read, handler.get, []string{"r", "sloppy"}},
	{pathOfKey, []string{http.MethodPut}, frontend.Write, handler.put, writeParameters},
	{pathOfKey, []string{http.MethodDelete}, frontend.Write, handler.delete, writeParameters},
	{pathOfKey, []string{http.MethodPatch}, frontend.ReadWrite, handler.expire, writeParameters},
	{pathOfRead, post, frontend.Read, handler.readLines, []string{"r", "sloppy"}},
	{pathOfCounter, post, frontend.ReadWrite, handler.add, []string{"ttl"}},
	{pathOfTxn, post, frontend.User, handler.transact, nil},
	{pathOfChanges, []string{http.MethodGet}, frontend.Read, handler.changes,
		[]string{"prefix", "cursor", "wait", "stream"}},
}

// handler serves one request. It can reach the data only through a checkedStore.
type handler struct {
	store    checkedStore
	lines    *Lines          // parses a body of JSON Lines into pairs
	account  *budget.Account // the memory that the request holds
	watchers *watchers
	page     interface{ usage(r *http.Request) string } // provides the help text at "/"
	key      []byte                                     // the key in the path
	allowed  []string                                   // the parameters of the route

	readLimit int // the bytes of values that a read of many keys may return
}

// route dispatches a request.
func (d *Server) route(w http.ResponseWriter, r *http.Request, caller *frontend.Caller,
	account *budget.Account) error {
	h := handler{store: checkedStore{d.o.Store, caller}, lines: &d.o.Lines, account: account,
		watchers: d.watchers, page: d, readLimit: readLimitOf(d.o.Memory)}
	path := r.URL.Path
	if key, isKey := strings.CutPrefix(path, pathOfKey); isKey {
		if key == "" {
			return badRequest("the path has no key: use /v1/kv/KEY, or /v1/kv to list all keys")
		}
		path = pathOfKey
		h.key = []byte(key)
	} else if key, isKey := strings.CutPrefix(path, pathOfCounter); isKey {
		if key == "" {
			return badRequest("the path has no key: use /v1/counter/KEY")
		}
		path = pathOfCounter
		h.key = []byte(key)
	}

	for _, route := range routes {
		if route.path != path || !slices.Contains(route.methods, r.Method) {
			continue
		}
		if r.Method != http.MethodGet && r.Method != http.MethodHead {
			defer caller.Admit().End()
		}
		err := caller.Allow(route.need)
		if err == nil && h.key != nil {
			err = caller.AllowKey(route.need, h.key)
		}
		if err != nil {
			return err
		}
		h.allowed = route.parameters
		return withHint(r, route.serve(h, w, r))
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
