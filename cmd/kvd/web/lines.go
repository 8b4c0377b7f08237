package web

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"mime"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/ring"
)

const linesType = "application/x-ndjson"

// list streams the pairs whose keys have a prefix, one per line.
func (h handler) list(w http.ResponseWriter, r *http.Request) error {
	q, err := parameters(r, "prefix", "limit", "r")
	if err != nil {
		return err
	}
	limit := 0
	if q.Has("limit") {
		if limit, err = strconv.Atoi(q.Get("limit")); err != nil || limit < 1 {
			return badRequest("limit=%s: must be a positive integer", q.Get("limit"))
		}
	}
	level, err := levelOf(q, "r")
	if err != nil {
		return err
	}
	w.Header().Set("Content-Type", linesType)
	to := &listWriter{w: w, control: http.NewResponseController(w)}
	out := bufio.NewWriterSize(to, 64<<10)
	encoder := json.NewEncoder(out)
	encoder.SetEscapeHTML(false)
	lower, isEmpty := []byte(q.Get("prefix")), true
	err = h.store.scan(r.Context(), lower, limit, client.ReadOptions{Level: level},
		func(key []byte, v client.Values) error {
			isEmpty = false
			return encoder.Encode(h.lines.Pair(key, v))
		})
	if err == nil && isEmpty {
		err = h.checkPlusSign(r, lower, level)
	}
	if err != nil && !to.begun {
		return err
	}
	if err != nil {
		// Status 200 has been sent. Abort the response, so that the client cannot mistake the
		// partial list for a complete one.
		_ = encoder.Encode(failureOf(err))
		_ = out.Flush()
		panic(http.ErrAbortHandler)
	}
	_ = out.Flush() // a client that has disconnected needs no response
	return nil
}

// checkPlusSign explains an empty list that is probably a mistake. In a path + is a plus sign, but
// in a query it is a space, because that is how client libraries encode one.
func (h handler) checkPlusSign(r *http.Request, prefix []byte, level ring.Level) error {
	q, _ := url.ParseQuery(strings.NewReplacer("+", "%2B", ";", "%3B").Replace(r.URL.RawQuery))
	literal := []byte(q.Get("prefix"))
	if bytes.Equal(literal, prefix) {
		return nil
	}
	err := h.store.scan(r.Context(), literal, 1, client.ReadOptions{Level: level},
		func([]byte, client.Values) error {
			return badRequest(
				"no key begins with %q, but some begin with %q: + in a query means a "+
					"space, so write %%2B for a plus sign or %%20 for a space", prefix, literal)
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

// putLines writes the pairs in the request body. It writes nothing if any line is invalid.
func (h handler) putLines(w http.ResponseWriter, r *http.Request) error {
	if !isJSON(r.Header.Get("Content-Type")) {
		return refuse(http.StatusUnsupportedMediaType, "the body must be JSON Lines with a JSON "+
			"content type (with curl, use -H 'Content-Type: %s' --data-binary @FILE)", linesType)
	}
	o, err := writeOptions(r)
	if err != nil {
		return err
	}
	if r.Header.Get("If-Match")+r.Header.Get("If-None-Match") != "" {
		return badRequest("If-Match and If-None-Match apply to a single key: use PUT /v1/kv/KEY")
	}
	body, err := readBody(w, r, kv.MaxValueBytes) // which fits one batch
	if err != nil {
		return err
	}
	pairs, err := parseLines(body, h.lines.Parse)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(r.Context(), bulkTimeout)
	defer cancel()
	switch err := h.store.putAll(ctx, pairs, o); {
	case isDenial(err):
		return err
	case err != nil:
		return fmt.Errorf("some or all pairs may not have been written: %w", err)
	}
	respondJSON(w, http.StatusOK, struct {
		Written int `json:"written"`
	}{len(pairs)})
	return nil
}

// isJSON reports whether a content type is JSON or JSON Lines. An HTML form cannot send such a
// type, and a cross-origin script needs a preflight request, which is rejected.
func isJSON(contentType string) bool {
	kind, _, err := mime.ParseMediaType(contentType)
	return err == nil && slices.Contains([]string{linesType, "application/json",
		"application/jsonl", "application/ndjson"}, kind)
}

// parseLines parses one pair per line. If a key is repeated, its last line wins.
func parseLines(body []byte, parse func([]byte) (client.Pair, error)) ([]client.Pair, error) {
	var pairs []client.Pair
	places := map[string]int{}
	body = bytes.TrimPrefix(body, []byte("\ufeff")) // some editors add a byte order mark
	number := 0
	for line := range bytes.Lines(body) {
		number++
		if line = bytes.TrimSpace(line); len(line) == 0 {
			continue
		}
		if !utf8.Valid(line) {
			return nil, badRequest("line %d is not valid UTF-8: put binary data in "+
				"key_b64 and value_b64; nothing was written", number)
		}
		pair, err := parse(line)
		if err != nil {
			return nil, badRequest("line %d: %v; nothing was written", number, err)
		}
		if end := pair.Expires; !end.IsZero() && !end.After(time.Now()) {
			return nil, badRequest("line %d: the value has already expired; nothing was written",
				number)
		}
		if at, again := places[string(pair.Key)]; again {
			pairs[at] = pair
			continue
		}
		places[string(pair.Key)] = len(pairs)
		pairs = append(pairs, pair)
	}
	return pairs, nil
}
