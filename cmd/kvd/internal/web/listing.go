package web

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"io"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/jsonform"
	"kvd/replication/client"
)

// A listing is streamed as a whole, unless the request has the parameter cursor. The response is
// then one page, which is buffered, because the cursor of the next page goes in a header.
const (
	defaultPageKeys = 1000
	maxPageBytes    = 1 << 20 // a page ends with the line that reaches this size
)

// errPageFull ends the scan of a page.
var errPageFull = errors.New("the page is full")

// listing holds the parameters of a request for a range of keys.
type listing struct {
	prefix       string
	lower, upper []byte
	cursor       []byte // empty at the start
	limit        int    // 0: none
	keysOnly     bool
	options      client.ReadOptions
}

func listingOf(q url.Values) (l listing, err error) {
	l.prefix = q.Get("prefix")
	l.lower, l.upper = boundsOf(q)
	if q.Has("limit") {
		l.limit, err = strconv.Atoi(q.Get("limit"))
		if err != nil || l.limit < 1 {
			return l, badRequest("limit=%s: must be a positive integer", q.Get("limit"))
		}
	}

	l.keysOnly, err = switchOf(q, "keys_only")
	if err != nil {
		return l, err
	}

	l.options, err = quorumOf(q, "r")
	if err != nil {
		return l, err
	}

	l.options.Reverse, err = switchOf(q, "reverse")
	if err != nil {
		return l, err
	}

	l.cursor, err = base64.RawURLEncoding.DecodeString(q.Get("cursor"))
	if err != nil {
		return l, badRequest("cursor: must be empty, or the Next-Cursor of the previous page")
	}
	return l, nil
}

// list responds with the pairs in a range of keys, one per line.
func (h handler) list(w http.ResponseWriter, r *http.Request) error {
	q, err := h.parameters(r)
	if err != nil {
		return err
	}

	l, err := listingOf(q)
	if err != nil {
		return err
	}
	if q.Has("cursor") {
		return h.listPage(w, r, l)
	}
	if err := h.account.Reserve(r.Context(), streamBytes); err != nil {
		return err
	}

	w.Header().Set("Content-Type", linesType)
	to := &listWriter{w: w, control: http.NewResponseController(w)}
	out := bufio.NewWriterSize(to, streamBytes)
	lines := jsonform.NewJSONWriter(out)
	_, err = h.scan(r, l, func(key []byte, v client.Values) error {
		return l.writeLine(lines, key, v)
	})
	if err != nil && !to.begun {
		return err
	}

	if err != nil {
		// Status 200 has been sent. Abort the response, so that the client cannot mistake the
		// partial list for a complete one.
		_ = lineEncoder(out).Encode(failureOf(err))
		_ = out.Flush()
		panic(http.ErrAbortHandler)
	}
	_ = out.Flush() // a client that has disconnected needs no response
	return nil
}

// listPage responds with one page of a listing, and with the cursor of the next page in a header.
func (h handler) listPage(w http.ResponseWriter, r *http.Request, l listing) error {
	l.limit = cmp.Or(l.limit, defaultPageKeys)
	page := reservedBuffer{ctx: r.Context(), account: h.account, cost: ownCost, limit: math.MaxInt}
	lines := jsonform.NewJSONWriter(&page)

	// The JSON line of a value can be much larger than the value. Values that fill a page by
	// themselves are therefore kept unencoded, in lastKey and last, and encoded while the response
	// is sent. Such a pair is the last one of its page.
	var lastKey []byte
	var last client.Values
	next, err := h.scan(r, l, func(key []byte, v client.Values) error {
		size := valueBytes(v)
		switch {
		case len(page.bytes) >= maxPageBytes || lastKey != nil:
			return errPageFull
		case l.keysOnly || size < maxPageBytes:
			return l.writeLine(lines, key, v)
		}

		if err := h.account.Reserve(r.Context(), int64(size)); err != nil {
			return err
		}

		lastKey = bytes.Clone(key)
		last.Expires = slices.Clone(v.Expires)
		for _, value := range v.All {
			last.All = append(last.All, bytes.Clone(value))
		}
		return nil
	})

	if err != nil {
		return err
	}

	if next != nil {
		w.Header().Set("Next-Cursor", base64.RawURLEncoding.EncodeToString(next))
	}

	respondStream(w, http.StatusOK, linesType, page.bytes, func(out *jsonform.JSONWriter) error {
		if lastKey == nil {
			return nil
		}
		return out.Values(lastKey, last)
	})
	return nil
}

func valueBytes(v client.Values) (n int) {
	for _, value := range v.All {
		n += len(value)
	}
	return n
}

func (l *listing) writeLine(out *jsonform.JSONWriter, key []byte, v client.Values) error {
	if l.keysOnly {
		return out.Key(key)
	}
	return out.Values(key, v)
}

// scan calls visit for the pairs of a listing until it ends or visit returns errPageFull. It
// returns the cursor for the remaining pairs, or nil if there are none.
func (h handler) scan(r *http.Request, l listing,
	visit func(key []byte, v client.Values) error) (next []byte, err error) {
	isEmpty := true
	next, err = h.store.scan(r.Context(), l, func(key []byte, v client.Values) error {
		isEmpty = false
		return visit(key, v)
	})
	if err == nil && isEmpty && len(l.cursor) == 0 {
		err = h.checkPlusSign(r, l)
	}
	return next, err
}

func lineEncoder(out io.Writer) *json.Encoder {
	e := json.NewEncoder(out)
	e.SetEscapeHTML(false)
	return e
}

// checkPlusSign explains an empty list that is probably a mistake. In a path + is a plus sign, but
// in a query it is a space, because that is how client libraries encode one.
func (h handler) checkPlusSign(r *http.Request, l listing) error {
	q, _ := url.ParseQuery(strings.NewReplacer("+", "%2B", ";", "%3B").Replace(r.URL.RawQuery))
	literal := listing{prefix: q.Get("prefix"), limit: 1, options: l.options}
	if literal.prefix == l.prefix {
		return nil
	}
	literal.lower, literal.upper = boundsOf(q)
	_, err := h.store.scan(r.Context(), literal, func([]byte, client.Values) error {
		return badRequest("no key begins with %q, but some begin with %q: + in a query means a "+
			"space, so write %%2B for a plus sign or %%20 for a space", l.prefix, literal.prefix)
	})
	if isDenial(err) { // the caller must not learn whether such keys exist
		return nil
	}
	return err
}

// listWriter renews the write deadline for each part of a list.
type listWriter struct {
	w       http.ResponseWriter
	control *http.ResponseController
	begun   bool
}

func (l *listWriter) Write(p []byte) (int, error) {
	l.begun = true
	if err := l.control.SetWriteDeadline(time.Now().Add(listTimeout)); err != nil {
		return 0, err
	}
	return l.w.Write(p)
}
