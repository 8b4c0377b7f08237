package web

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// statusError rejects a request with a specific HTTP status.
type statusError struct {
	status int
	text   string
}

func (e *statusError) Error() string { return e.text }

// Limits on how much of a request its error repeats: in each piece that it quotes, and in total.
const maxQuotedBytes, maxErrorBytes = 200, 2 << 10

// refuse returns an error with a status. A string among args may be any part of the request, and is
// shortened before it is formatted, so that the advice after it is not cut off.
func refuse(status int, format string, args ...any) error {
	for i, arg := range args {
		if text, ok := arg.(string); ok {
			args[i] = shorten(text, maxQuotedBytes)
		}
	}
	return &statusError{status, fmt.Sprintf(format, args...)}
}

func shorten(text string, limit int) string {
	if len(text) <= limit {
		return text
	}
	return strings.ToValidUTF8(text[:limit], "") + "..."
}

// badRequest returns an error with status 400.
func badRequest(format string, args ...any) error {
	return refuse(http.StatusBadRequest, format, args...)
}

// statuses maps errors of the store to HTTP statuses. The first match applies.
var statuses = []struct {
	err    error
	status int
}{
	{access.ErrStale, http.StatusServiceUnavailable},
	{access.ErrUnauthenticated, http.StatusUnauthorized},
	{access.ErrDenied, http.StatusForbidden},
	{client.ErrCondition, http.StatusPreconditionFailed},
	{client.ErrNotLinearizable, http.StatusNotImplemented},
	{client.ErrTxnUnsupported, http.StatusNotImplemented},
	{client.ErrTxnTooLarge, http.StatusRequestEntityTooLarge},
	{client.ErrNoNumber, http.StatusConflict},
	{client.ErrOverflow, http.StatusConflict},
	{client.ErrIdempotencyKeyReused, http.StatusUnprocessableEntity},
	{client.ErrFuture, http.StatusBadRequest},
	{client.ErrBadRequest, http.StatusBadRequest},
	{client.ErrTooManySiblings, http.StatusConflict},
	{client.ErrDiskFull, http.StatusInsufficientStorage},
	{wire.ErrLossNotAccepted, http.StatusServiceUnavailable},
	{client.ErrClock, http.StatusServiceUnavailable},
	{client.ErrOverloaded, http.StatusServiceUnavailable},
	{budget.ErrTooLarge, http.StatusRequestEntityTooLarge},
	{budget.ErrExhausted, http.StatusServiceUnavailable},
	{client.ErrDraining, http.StatusServiceUnavailable},
	{client.ErrClosed, http.StatusServiceUnavailable},
	{client.ErrSuspended, http.StatusServiceUnavailable},
	{client.ErrReadOnly, http.StatusServiceUnavailable},
	{context.Canceled, http.StatusServiceUnavailable},
	{context.DeadlineExceeded, http.StatusGatewayTimeout},
}

func statusOf(err error) int {
	if e, ok := errors.AsType[*statusError](err); ok {
		return e.status
	}
	if frontend.IsInDoubt(err) { // whatever else the error matches
		return http.StatusGatewayTimeout
	}
	if _, ok := errors.AsType[*client.KeySizeError](err); ok {
		return http.StatusBadRequest
	}
	if _, ok := errors.AsType[*client.ValueSizeError](err); ok {
		return http.StatusRequestEntityTooLarge
	}

	if _, ok := errors.AsType[*client.UnavailableError](err); ok {
		return http.StatusServiceUnavailable
	}

	for _, s := range statuses {
		if errors.Is(err, s.err) {
			return s.status
		}
	}
	return http.StatusInternalServerError
}

// withHint adds to the error of a request what its client can do instead.
func withHint(r *http.Request, err error) error {
	switch {
	case err == nil:
		return nil
	case mayBeDueToIdempotencyKey(r, err):
		return fmt.Errorf("%w; without Idempotency-Key the request may succeed, but a repetition "+
			"then takes effect again", err)
	case errors.Is(err, wire.ErrMayBeSloppy):
		return fmt.Errorf("%w; to use one, add sloppy=true", err)
	}
	return err
}

// failure is the body of an error response.
type failure struct {
	Error string `json:"error"`
}

func failureOf(err error) failure {
	return failure{shorten(frontend.ErrorText(err), maxErrorBytes)}
}

func fail(w http.ResponseWriter, err error) {
	if there, ok := errors.AsType[*client.ConditionError](err); ok {
		setETag(w, versionTag(there.Version))
	}
	status := statusOf(err)
	if status == http.StatusServiceUnavailable {
		w.Header().Set("Retry-After", "1")
	}
	respondJSON(w, status, failureOf(err))
}

// respondJSON writes v as one line of JSON.
func respondJSON(w http.ResponseWriter, status int, v any) {
	var body bytes.Buffer
	_ = lineEncoder(&body).Encode(v) // the types of this package always encode
	respond(w, status, jsonType, body.Bytes())
}

// respond writes a whole response. It sets Content-Length itself, because net/http omits that for a
// large body, and for an empty one in the response to HEAD.
func respond(w http.ResponseWriter, status int, contentType string, body []byte) {
	w.Header().Set("Content-Type", contentType)
	w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	w.WriteHeader(status)
	_, _ = w.Write(body) // a client that has disconnected needs no response
}
