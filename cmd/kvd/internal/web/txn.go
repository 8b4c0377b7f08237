package web

import (
	"bytes"
	"context"
	"errors"
	"net/http"
	"strconv"

	"kvd/cmd/kvd/internal/jsonform"
	"kvd/lsm/kv"
	"kvd/replication/client"
)

// transact executes the transaction in the request body.
func (h handler) transact(w http.ResponseWriter, r *http.Request) error {
	_, body, err := h.readJSON(w, r, kv.MaxValueBytes)
	if err != nil {
		return err
	}
	if err := h.reserveParsed(r, body, maxEntries(body), parsedEntryBytes); err != nil {
		return err
	}

	txn, err := jsonform.ParseTxn(body)
	if errors.Is(err, client.ErrTxnTooLarge) {
		return err
	}
	if err != nil {
		return badRequest("invalid transaction: %v; nothing was written", err)
	}

	ctx, cancel := context.WithTimeout(r.Context(), storeTimeout)
	defer cancel()

	txn.IdempotencyKey = idempotencyKeyOf(r)
	result, err := h.store.transact(ctx, txn)
	status := http.StatusOK
	if _, isUnmet := errors.AsType[*client.CheckError](err); isUnmet {
		status = http.StatusPreconditionFailed
	} else if err != nil {
		return err
	}

	respondStream(w, status, jsonType, nil,
		func(out *jsonform.JSONWriter) error { return out.TxnResult(txn, result, err) })
	return nil
}

// add adds the integer in the request body to a counter, and responds with the sum.
func (h handler) add(w http.ResponseWriter, r *http.Request) error {
	const maxBodyBytes = 1 << 10
	o, body, err := h.readJSON(w, r, maxBodyBytes)
	if err != nil {
		return err
	}

	by, err := strconv.ParseInt(string(bytes.TrimSpace(body)), 10, 64)
	if err != nil {
		return badRequest("the body must be the signed 64-bit integer to add, such as 1 or -3")
	}

	ctx, cancel := context.WithTimeout(r.Context(), storeTimeout)
	defer cancel()

	o.IdempotencyKey = idempotencyKeyOf(r)
	sum, err := h.store.add(ctx, h.key, by, o)
	if err == nil {
		respondJSON(w, http.StatusOK, sum)
	}
	return err
}

// readJSON returns the options and the body of a POST that takes no conditional headers.
func (h handler) readJSON(w http.ResponseWriter, r *http.Request,
	limit int64) (o client.WriteOptions, body []byte, err error) {
	if !isJSON(r.Header.Get("Content-Type")) {
		return o, nil, refuse(http.StatusUnsupportedMediaType, "the body must have a JSON content "+
			"type (with curl, use --json or -H 'Content-Type: application/json')")
	}
	if o, err = h.writeOptions(r); err != nil {
		return o, nil, err
	}
	if r.Header["If-Match"] != nil || r.Header["If-None-Match"] != nil {
		return o, nil, badRequest("If-Match and If-None-Match do not apply to this request: use " +
			"the checks of a transaction")
	}
	body, err = h.readBody(w, r, limit)
	return o, body, err
}
