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

// withIdempotencyKey calls write with the idempotency key of the request, with which the store
// applies a repeated request only once. Older versions ignored the header, and the requests that
// they executed must still succeed. So if the store cannot use the key, the write is made without
// it, and the response says so.
func withIdempotencyKey(w http.ResponseWriter, r *http.Request,
	write func(idempotencyKey string) error) error {
	key := idempotencyKeyOf(r)
	err := write(key)
	if reason := refusalOfKey(r, err); key != "" && reason != "" {
		ignoreIdempotencyKey(w, r, reason)
		return write("")
	}
	return err
}

// refusalOfKey returns why a write that has failed with err may succeed without its idempotency
// key, or "" if it would not.
func refusalOfKey(r *http.Request, err error) string {
	switch {
	case frontend.IsInDoubt(err): // the write may have been applied, so it must not be repeated
		return ""
	case errors.Is(err, client.ErrNotLinearizable):
		return "the bucket is not linearizable"
	case errors.Is(err, client.ErrTxnTooLarge):
		return "the request or its result is too large"
	case errors.Is(err, client.ErrDiskFull) && r.Method == http.MethodDelete:
		return "the disk is full"
	}

	return ""
}

// ignoreIdempotencyKey tells a client that has sent an idempotency key why it has no effect.
func ignoreIdempotencyKey(w http.ResponseWriter, r *http.Request, reason string) {
	if idempotencyKeyOf(r) != "" {
		w.Header().Set("Idempotency-Key-Ignored", reason)
	}
}
