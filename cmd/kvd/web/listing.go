package web

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/formats"
	"kvd/replication/client"
)

// A page is buffered, because its cursor goes in a header.
const (
	defaultPageKeys = 1000
	maxPageBytes    = 1 << 20 // a page ends with the line that reaches this size
)

// errPageFull ends the scan of a page.
var errPageFull = errors.New("the page is full")

// listing holds the parameters of a request for the keys with a prefix.
type listing struct {
	prefix   []byte
	cursor   []byte // empty at the start
	limit    int    // 0: none
	keysOnly bool
	options  client.ReadOptions
}

func listingOf(q url.Values) (l listing, err error) {
	l.prefix = []byte(q.Get("prefix"))
	if q.Has("limit") {
		if l.limit, err = strconv.Atoi(q.Get("limit")); err != nil || l.limit < 1 {
			return l, badRequest("limit=%s: must be a positive integer", q.Get("limit"))
		}
	}
	if q.Has("keys_only") {
		if l.keysOnly, err = strconv.ParseBool(cmp.Or(q.Get("keys_only"), "true")); err != nil {
			return l, badRequest("keys_only=%s: must be true or false", q.Get("keys_only"))
		}
	}
	if l.cursor, err = base64.RawURLEncoding.DecodeString(q.Get("cursor")); err != nil {
		return l, badRequest("cursor: must be empty, or the Next-Cursor of the previous page")
	}
	l.options.Level, err = levelOf(q, "r")
	return l, err
}

// list responds with the pairs whose keys have a prefix, one per line.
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
	w.Header().Set("Content-Type", linesType)
	to := &listWriter{w: w, control: http.NewResponseController(w)}
	out := bufio.NewWriterSize(to, 64<<10)
	_, err = h.writeLines(r, l, out, func() bool { return false })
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

func (h handler) listPage(w http.ResponseWriter, r *http.Request, l listing) error {
	l.limit = cmp.Or(l.limit, defaultPageKeys)
	var page bytes.Buffer
	next, err := h.writeLines(r, l, &page, func() bool { return page.Len() >= maxPageBytes })
	if err != nil {
		return err
	}
	if next != nil {
		w.Header().Set("Next-Cursor", base64.RawURLEncoding.EncodeToString(next))
	}
	respond(w, http.StatusOK, linesType, page.Bytes())
	return nil
}

// writeLines writes the lines of a listing until it ends or isFull returns true. It returns the
// cursor for the remaining lines, or nil if there are none.
func (h handler) writeLines(r *http.Request, l listing, out io.Writer,
	isFull func() bool) (next []byte, err error) {
	encoder, isEmpty := lineEncoder(out), true
	next, err = h.store.scan(r.Context(), l, func(key []byte, v client.Values) error {
		switch isEmpty = false; {
		case isFull():
			return errPageFull
		case l.keysOnly:
			return encoder.Encode(formats.KeyJSON(key))
		}
		return encoder.Encode(h.lines.Pair(key, v))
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
	literal := listing{prefix: []byte(q.Get("prefix")), limit: 1, options: l.options}
	if bytes.Equal(literal.prefix, l.prefix) {
		return nil
	}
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
