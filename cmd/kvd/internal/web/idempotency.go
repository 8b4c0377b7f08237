package web

import (
	"errors"
	"net/http"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// idempotencyKeyOf returns the Idempotency-Key of a request, with or without its quotes, or "".
func idempotencyKeyOf(r *http.Request) string {
	return strings.Trim(strings.Join(r.Header.Values("Idempotency-Key"), ", "), `"`)
}

// refuseIdempotencyKey rejects a request with several writes if it has an idempotency key. Its
// client would take a repetition for safe, and undo the writes of others with it.
func refuseIdempotencyKey(r *http.Request) error {
	if idempotencyKeyOf(r) == "" {
		return nil
	}
	return refuse(http.StatusNotImplemented, "Idempotency-Key applies only to a single write or a "+
		"transaction; nothing was written: use POST /v1/txn, or omit the header")
}

// mayBeDueToIdempotencyKey reports whether a request that has failed with err may succeed without
// its idempotency key, whose record needs a linearizable bucket, a transaction and disk space.
func mayBeDueToIdempotencyKey(r *http.Request, err error) bool {
	if idempotencyKeyOf(r) == "" || frontend.IsInDoubt(err) {
		return false
	}
	isOfKey := strings.HasPrefix(r.URL.Path, pathOfKey)
	return (errors.Is(err, client.ErrNotLinearizable) && isOfKey) ||
		errors.Is(err, client.ErrTxnTooLarge) ||
		(errors.Is(err, client.ErrDiskFull) && r.Method == http.MethodDelete)
}
