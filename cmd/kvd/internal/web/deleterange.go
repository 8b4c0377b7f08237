package web

import (
	"net/http"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/frontend"
)

// rangeDeleteBytes is the memory for one group of keys and its requests.
const rangeDeleteBytes = 2 << 20

// rangeDeleted is the response to a range delete. More means that the request has reached its time
// limit, and must be repeated for the remaining keys.
type rangeDeleted struct {
	Deleted int  `json:"deleted"`
	More    bool `json:"more"`
}

// rangeSelected is the response to the dry run of a range delete.
type rangeSelected struct {
	rangeDeleted
	frontend.Selection
}

// deleteRange deletes the keys that the query selects, or only counts them in a dry run.
func (h handler) deleteRange(w http.ResponseWriter, r *http.Request) error {
	if err := refuseIdempotencyKey(r); err != nil {
		return err
	}

	q, err := h.parameters(r)
	if err != nil {
		return err
	}

	for _, name := range []string{"prefix", "from", "to"} {
		// An unset variable in the client's script must not widen the range.
		if q.Has(name) && q.Get(name) == "" {
			return badRequest("%s is empty; nothing was deleted", name)
		}
		if q.Has(name) && !strings.HasPrefix(q.Get(name), q.Get("prefix")) {
			return badRequest("%s must be a whole key, which begins with the prefix", name)
		}
	}

	if strings.Contains(r.URL.RawQuery, "+") { // a wrong guess would delete other keys
		return badRequest("+ is ambiguous: write %%2B for a plus sign or %%20 for a space")
	}

	lower, upper := boundsOf(q)
	if len(lower) == 0 && len(upper) == 0 {
		return badRequest("no keys are selected: use /v1/kv/KEY, or add prefix, from or to")
	}
	if r.Header.Get("If-Match")+r.Header.Get("If-None-Match") != "" {
		return badRequest("If-Match and If-None-Match apply to a single key: use DELETE /v1/kv/KEY")
	}

	isDryRun, err := switchOf(q, "dry_run")
	if err != nil {
		return err
	}

	isAll, err := switchOf(q, "all")
	if err != nil {
		return err
	}
	if frontend.HasOpenEnd(q.Get("prefix"), q.Get("from"), q.Get("to")) && !isAll && !isDryRun {
		return badRequest("a single bound also selects the keys of other buckets; nothing was " +
			"deleted: add prefix or the other bound, or add all to delete from every bucket")
	}

	o, err := h.writeOptions(r)
	if err != nil {
		return err
	}

	o.Strict, o.Sloppy = true, false // a scan of a fallback replica could miss keys
	if err := h.account.Reserve(r.Context(), rangeDeleteBytes); err != nil {
		return err
	}

	// The scan first has to skip the tombstones of earlier deletes, which has no time limit. The
	// write deadline is lifted meanwhile, so that the client still gets its response.
	control := http.NewResponseController(w)
	_ = control.SetWriteDeadline(time.Time{})
	var result any
	if isDryRun {
		result, err = h.store.selectRange(r.Context(), lower, upper, o)
	} else {
		result, err = h.store.deleteRange(r.Context(), lower, upper, o)
	}

	_ = control.SetWriteDeadline(time.Now().Add(listTimeout))
	if err == nil {
		respondJSON(w, http.StatusOK, result)
	}
	return err
}
