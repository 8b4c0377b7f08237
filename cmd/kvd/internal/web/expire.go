package web

import (
	"errors"
	"net/http"

	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// ttlNever is the value of the parameter ttl that removes an expiry time.
const ttlNever = "never"

// expire changes the expiry time of a key, and keeps its value.
func (h handler) expire(w http.ResponseWriter, r *http.Request) error {
	if err := refuseIdempotencyKey(r); err != nil {
		return err
	}
	o, err := h.writeOptions(r)
	if err != nil {
		return err
	}
	m, err := matchOf(r)
	switch {
	case err != nil:
		return err
	case !r.URL.Query().Has("ttl") || r.ContentLength != 0:
		return badRequest("PATCH changes only the expiry time: send no body, and ttl=DURATION " +
			"or ttl=never; use PUT to write a value")
	case len(m.versions) == 1:
		o.Context = wire.ContextOf(m.versions[0])
	case m.isCondition || m.context != nil:
		return unsupported("a PATCH with a condition other than one version in If-Match")
	}

	done, err := h.store.expire(r.Context(), h.key, o)
	if _, hasSiblings := errors.AsType[*client.SeveralError](err); hasSiblings {
		return refuse(http.StatusConflict, "%v", err)
	}
	if errors.Is(err, kv.ErrNotFound) {
		return refuse(http.StatusNotFound, "key not found")
	}
	// A causal context would let the client replace a value that it has never read.
	done.Context = nil
	return written(w)(done, err)
}
