package web

import (
	"cmp"
	"iter"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// parameters parses the query string, and rejects unknown and repeated parameters.
func (h handler) parameters(r *http.Request) (url.Values, error) {
	if r.URL.RawQuery == "" {
		return nil, nil
	}

	// ParseQuery rejects semicolons, but a key or a prefix may contain them, so escape them first.
	q, err := url.ParseQuery(strings.ReplaceAll(r.URL.RawQuery, ";", "%3B"))
	if err != nil {
		return nil, badRequest("%v", err)
	}

	for name, values := range q {
		if !slices.Contains(h.allowed, name) {
			return nil, badRequest("unknown parameter %q; valid parameters: %s", name,
				cmp.Or(strings.Join(h.allowed, ", "), "none"))
		}
		if len(values) > 1 {
			return nil, badRequest("parameter %s is given more than once", name)
		}
	}
	return q, nil
}

// listOf returns the elements of a header that is a comma-separated list, from all of its lines.
// A slice of them could take many times the memory that the header has reserved.
func listOf(r *http.Request, name string) iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, line := range r.Header.Values(name) {
			for element := range strings.SplitSeq(line, ",") {
				if element = strings.TrimSpace(element); element != "" && !yield(element) {
					return
				}
			}
		}
	}
}

// switchOf parses a Boolean parameter, which is true if it is present without a value, and false if
// it is absent. Get returns "" in both cases, so Has tells them apart at the end.
func switchOf(q url.Values, name string) (bool, error) {
	isOn, err := strconv.ParseBool(cmp.Or(q.Get(name), "true"))
	if err != nil {
		return false, badRequest("%s=%s: must be true or false", name, q.Get(name))
	}
	return isOn && q.Has(name), nil
}

// boundsOf returns the range of keys that a query selects.
func boundsOf(q url.Values) (lower, upper []byte) {
	return frontend.Bounds(q.Get("prefix"), q.Get("from"), q.Get("to"))
}

// quorumOf parses the consistency level in the parameter with the given name, and the parameter
// "sloppy", which lets fallback replicas count toward that level. Without it, the bucket decides.
func quorumOf(q url.Values, name string) (o client.ReadOptions, err error) {
	o.Sloppy, err = switchOf(q, "sloppy")
	o.Strict = q.Has("sloppy") && !o.Sloppy
	if err != nil || !q.Has(name) {
		return o, err
	}
	if o.Level, err = ring.ParseLevel(q.Get(name)); err != nil {
		return o, badRequest("%s=%s: %v", name, q.Get(name), err)
	}
	return o, nil
}

// writeOptions parses the parameters of a write.
func (h handler) writeOptions(r *http.Request) (o client.WriteOptions, err error) {
	q, err := h.parameters(r)
	if err != nil {
		return o, err
	}

	isNever := r.Method == http.MethodPatch && q.Get("ttl") == ttlNever
	if q.Has("ttl") && !isNever {
		o.TTL, err = frontend.ParseLifetime(q.Get("ttl"))
		if err != nil {
			return o, badRequest("ttl=%s: %v", q.Get("ttl"), err)
		}
	}

	quorum, err := quorumOf(q, "w")
	if err != nil {
		return o, err
	}
	o.Level, o.Strict, o.Sloppy = quorum.Level, quorum.Strict, quorum.Sloppy

	// Ignoring these headers would silently drop a precondition, or replace a whole value with a
	// part.
	for _, name := range []string{"If-Unmodified-Since", "Content-Range"} {
		if r.Header.Get(name) != "" {
			return o, unsupported(name)
		}
	}
	return o, nil
}

// unsupported rejects a write that cannot be applied as requested.
func unsupported(name string) error {
	return refuse(http.StatusNotImplemented, "%s is not supported; nothing was written", name)
}
