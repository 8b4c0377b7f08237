package web

import (
	"bytes"
	"context"
	"fmt"
	"mime"
	"net/http"
	"slices"
	"time"
	"unicode/utf8"

	"kvd/lsm/kv"
	"kvd/replication/client"
)

const (
	jsonType  = "application/json"
	linesType = "application/x-ndjson"
)

var errNotLines = refuse(http.StatusUnsupportedMediaType, "the body must be JSON Lines with a "+
	"JSON content type (with curl, use -H 'Content-Type: %s' --data-binary @FILE)", linesType)

// putLines writes the pairs in the request body. It writes nothing if any line is invalid.
func (h handler) putLines(w http.ResponseWriter, r *http.Request) error {
	if err := refuseIdempotencyKey(r); err != nil {
		return err
	}
	if !isJSON(r.Header.Get("Content-Type")) {
		return errNotLines
	}

	o, err := h.writeOptions(r)
	if err != nil {
		return err
	}
	if r.Header.Get("If-Match")+r.Header.Get("If-None-Match") != "" {
		return badRequest("If-Match and If-None-Match apply to a single key: use PUT /v1/kv/KEY")
	}

	// With this limit, all pairs fit in one batch of the storage engine.
	body, err := h.readBody(w, r, kv.MaxValueBytes)
	if err != nil {
		return err
	}
	if err := h.reserveParsed(r, body, maxLines(body), parsedLineBytes); err != nil {
		return err
	}

	pairs, err := parseLines(body, h.lines.Parse, h.store.unchecked.Now())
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
	return err == nil && slices.Contains([]string{linesType, jsonType,
		"application/jsonl", "application/ndjson"}, kind)
}

// parseLines parses one pair per line. If a key is repeated, its last line wins.
func parseLines(body []byte, parse func([]byte) (client.Pair, error),
	now time.Time) ([]client.Pair, error) {
	pairs := make([]client.Pair, 0, maxLines(body))
	places := make(map[string]int, cap(pairs))
	body = bytes.TrimPrefix(body, []byte("\ufeff")) // some editors add a byte order mark
	number := 0
	for line := range bytes.Lines(body) {
		number++
		line = bytes.TrimSpace(line)
		if len(line) == 0 {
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
		if end := pair.Expires; !end.IsZero() && !end.After(now) {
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
